// Kubeload sends a store what the three API servers of a large Kubernetes send. `bench --kubernetes` runs it.
//
// Start reading in cluster.go, which says what the cluster stores and does. fill.go writes the cluster's past, and run.go
// sends its present. apiserver.go makes the requests, watch.go receives the events, and lists.go reads the pods. For the
// operator's long tests, connection.go outlasts faults, and verify.go reads the whole store.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"time"
)

// The settings are the flags of the program.
type settings struct {
	endpoints, pki string
	nodes          int
	length         time.Duration
	maxSlowShare   float64
	expectsFaults  bool
	sendsLists     bool
	printsDigest   bool
}

// main fills the store, and prints "filled". After a line of standard input it runs the cluster, and prints the figures
// as JSON.
func main() {
	log.SetFlags(0)
	log.SetPrefix("kubeload: ")
	var s settings
	flag.StringVar(&s.endpoints, "endpoints", "", "host and port of each member, separated by commas")
	flag.StringVar(&s.pki, "pki", "", "the folder with ca.crt, tls.crt and tls.key")
	flag.IntVar(&s.nodes, "nodes", 5000, "the size of the cluster")
	flag.DurationVar(&s.length, "length", compactionInterval, "how long the cluster runs")
	flag.Float64Var(&s.maxSlowShare, "max-slow-share", 1, "end early when this share of all planned writes was slow")
	flag.BoolVar(&s.sendsLists, "lists", false, "send only the lists; the program starts itself with this flag")
	flag.BoolVar(&s.expectsFaults, "faults", false, "repeat calls that fail, resume watches, and verify all objects at the end")
	flag.BoolVar(&s.printsDigest, "digest", false, "only renew all leases, and print a digest of all keys")
	flag.Parse()

	// The generator has one core, and its garbage collector would count as latency of the store.
	debug.SetGCPercent(400)
	output := json.NewEncoder(os.Stdout)
	if s.sendsLists {
		check(output.Encode(runLists(s)))
		return
	}

	if s.printsDigest {
		fmt.Println(digest(connect(s, 0)))
		return
	}

	l := newLoad(s)
	renewLeases := l.fill()
	fmt.Println("filled")
	if !bufio.NewScanner(os.Stdin).Scan() {
		log.Fatal("standard input ended before the line that starts the run")
	}
	renewLeases.finish()
	check(output.Encode(l.run()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
