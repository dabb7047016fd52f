// Kubeload records what the API server of a large Kubernetes cluster sends to its store, and replays that on any store.
// `bench --kubernetes` runs it.
//
//   - `kubeload record` acts as the cluster (cluster.go), and as a proxy between API server and store (proxy.go).
//   - `kubeload replay` sends the recording to a store (replay.go), as many tenants (tenant.go), in laps (laps.go).
//   - `kubeload large-objects` writes a recording of large values, and `kubeload flood` is a tenant without a pace (generated.go).
package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"strings"
	"time"
)

func main() {
	log.SetFlags(0)
	log.SetPrefix("kubeload: ")
	commands := map[string]func([]string) error{"record": runRecord, "replay": runReplay, "large-objects": runLargeObjects, "flood": runFlood}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		log.Fatal("usage: kubeload record|replay|large-objects|flood [flags]")
	}
	if err := commands[os.Args[1]](os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}

// runRecord prints the URL of its proxy. The caller starts the API server on it, and then writes that server's URL to
// standard input.
func runRecord(arguments []string) error {
	flags := flag.NewFlagSet("record", flag.ExitOnError)
	store := flags.String("store", "", "the host and port of an empty store")
	pki := flags.String("pki", "", "the folder with ca.crt, admin.crt and admin.key of the API server")
	nodes := flags.Int("nodes", 0, "the number of nodes")
	length := flags.Duration("length", 0, "how long the filled cluster is recorded")
	output := flags.String("output", "", "the file of the recording")
	if err := flags.Parse(arguments); err != nil {
		return err
	}

	proxy, proxyURL, err := startProxy(*store)
	if err != nil {
		return err
	}
	fmt.Println(proxyURL)
	input := bufio.NewScanner(os.Stdin)
	if !input.Scan() {
		return errors.New("standard input ended before the URL of the API server")
	}
	api, err := connectToAPIServer(input.Text(), *pki)
	if err != nil {
		return err
	}

	cluster := newCluster(api, *nodes)
	log.Printf("creating %d nodes and %d pods", *nodes, *nodes*podsPerNode)
	if err := cluster.fill(); err != nil {
		return err
	}
	if err := proxy.recordObjects(); err != nil {
		return err
	}
	log.Printf("recording %v of the cluster's time", *length)
	if err := cluster.run(*length, proxy.setClock); err != nil {
		return err
	}
	return proxy.finish(*length).save(*output)
}

// runReplay fills the store, and prints "filled". For each line of standard input, such as "10s" or "10s compact", it
// then replays that much of the cluster's time, and prints the turn's figures as JSON.
func runReplay(arguments []string) error {
	flags := flag.NewFlagSet("replay", flag.ExitOnError)
	store := addTargetFlags(flags)
	file := flags.String("recording", "", "the file of the recording")
	tenants := flags.Int("tenants", 1, "how many times the recording runs at once")
	history := flags.Duration("history", 0, "the cluster's time before the first turn")
	if err := flags.Parse(arguments); err != nil {
		return err
	}

	recorded, err := loadRecording(*file)
	if err != nil {
		return err
	}
	replay, err := newReplay(recorded, store, *tenants)
	if err != nil {
		return err
	}
	// The generator has one core, and its garbage collector would count as latency of the store.
	debug.SetGCPercent(400)
	replay.fill(*history)
	fmt.Println("filled")

	output := json.NewEncoder(os.Stdout)
	input := bufio.NewScanner(os.Stdin)
	for input.Scan() {
		text, compacts := strings.CutSuffix(input.Text(), " compact")
		length, err := time.ParseDuration(text)
		if err != nil {
			return err
		}
		if err := output.Encode(replay.run(length, compacts)); err != nil {
			return err
		}
	}
	return input.Err()
}
