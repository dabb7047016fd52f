// flux apply|prune|health treats the manifests on standard input as Flux's kustomize-controller does, with its libraries.
// It prints one line for each object: what happened to it, or its health.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/fluxcd/cli-utils/pkg/kstatus/polling"
	"github.com/fluxcd/cli-utils/pkg/kstatus/status"
	"github.com/fluxcd/pkg/ssa"
	"github.com/fluxcd/pkg/ssa/utils"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/config"
)

const usage = "usage: flux apply|prune|health < MANIFESTS"

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal(usage)
	}
	objects := must(utils.ReadObjects(os.Stdin))
	if os.Args[1] == "health" {
		for _, object := range objects {
			fmt.Println(must(status.Compute(object)).Status)
		}
		return
	}

	api := must(client.New(must(config.GetConfig()), client.Options{}))
	poller := polling.NewStatusPoller(api, api.RESTMapper(), polling.Options{})
	manager := ssa.NewResourceManager(api, poller, ssa.Owner{Field: "kustomize-controller", Group: "kustomize.toolkit.fluxcd.io"})
	switch os.Args[1] {
	case "apply":
		manager.SetOwnerLabels(objects, "apps", "flux-system")
		options := ssa.DefaultApplyOptions()
		// Flux undoes what kubectl has set.
		options.Cleanup.FieldManagers = []ssa.FieldManager{
			{Name: "kubectl", OperationType: "Apply"},
			{Name: "kubectl", OperationType: "Update"},
			{Name: "before-first-apply", OperationType: "Update"},
		}
		fmt.Println(must(manager.ApplyAllStaged(context.Background(), objects, options)))
	case "prune":
		options := ssa.DefaultDeleteOptions()
		options.Inclusions = manager.GetOwnerLabels("apps", "flux-system")
		fmt.Println(must(manager.DeleteAll(context.Background(), objects, options)))
	default:
		log.Fatal(usage)
	}
}
