//go:build oldest

// The functions whose API differs in the oldest tested Kubernetes.

package main

import (
	"github.com/spf13/cobra"
	kubelet "k8s.io/kubernetes/cmd/kubelet/app"
)

func newKubelet() *cobra.Command {
	return kubelet.NewKubeletCommand()
}

// This version reads the flag itself.
func setVerbosity([]string) {}
