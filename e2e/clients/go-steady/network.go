package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

// The readiness probe that the operator gives its pods.
const (
	probePeriod      = 3 * time.Second
	probeTimeout     = 3 * time.Second
	failureThreshold = 3
)

func tlsConfig() *tls.Config {
	if *caFile == "" {
		return nil
	}
	pem, err := os.ReadFile(*caFile)
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return &tls.Config{RootCAs: roots}
}

// dialer connects from the source address. Behind a Service, the readiness of the members decides where to.
func dialer(endpoints []string) func(context.Context, string) (net.Conn, error) {
	failures := make([]atomic.Int32, len(endpoints))
	if *isService {
		web := &http.Client{Transport: &http.Transport{TLSClientConfig: tlsConfig()}}
		for number, endpoint := range endpoints {
			go func() {
				for range time.Tick(probePeriod) {
					if checkReady(web, endpoint) == nil {
						failures[number].Store(0)
					} else {
						failures[number].Add(1)
					}
				}
			}()
		}
	}

	sockets := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(*source)}}
	return func(ctx context.Context, address string) (net.Conn, error) {
		for number, endpoint := range endpoints {
			if *isService && failures[number].Load() < failureThreshold {
				address = hostAndPort(endpoint)
				break
			}
		}
		began := time.Now()
		connection, err := sockets.DialContext(ctx, "tcp", address)
		report("dial", began, 0, err)
		return connection, err
	}
}

func hostAndPort(endpoint string) string {
	_, address, _ := strings.Cut(endpoint, "://")
	return address
}
