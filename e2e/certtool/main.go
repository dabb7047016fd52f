// Command certtool verifies certificates as etcd does, with the rules of Go's TLS library.
//
// It reads one JSON object per line: the trusted CAs and the presented certificates as PEM, and the server name, which
// is empty for a client certificate. For each it prints the error, or an empty line.
package main

import (
	"bufio"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"strings"
)

type question struct {
	Trusted, Sent, Host string
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run() error {
	questions := json.NewDecoder(bufio.NewReader(os.Stdin))
	answers := bufio.NewWriter(os.Stdout)
	for questions.More() {
		var asked question
		if err := questions.Decode(&asked); err != nil {
			return err
		}
		text := ""
		if err := verify(asked); err != nil {
			text = strings.ReplaceAll(err.Error(), "\n", " ")
		}
		fmt.Fprintln(answers, text)
	}
	return answers.Flush()
}

func verify(asked question) error {
	trusted, err := pool(asked.Trusted)
	if err != nil {
		return err
	}
	sent, err := read(asked.Sent)
	if err != nil {
		return err
	}
	if len(sent) == 0 {
		return errors.New("no certificate")
	}
	options := x509.VerifyOptions{
		Roots:         trusted,
		Intermediates: x509.NewCertPool(),
		DNSName:       asked.Host,
	}
	if asked.Host == "" {
		options.KeyUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	}
	for _, certificate := range sent[1:] {
		options.Intermediates.AddCert(certificate)
	}
	_, err = sent[0].Verify(options)
	return err
}

func pool(text string) (*x509.CertPool, error) {
	found, err := read(text)
	pool := x509.NewCertPool()
	for _, certificate := range found {
		pool.AddCert(certificate)
	}
	return pool, err
}

func read(text string) ([]*x509.Certificate, error) {
	var found []*x509.Certificate
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		certificate, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		found = append(found, certificate)
	}
	return found, nil
}
