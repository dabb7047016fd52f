package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

const (
	abandonedSeconds = 12
	expiryInterval   = 250 * time.Millisecond
)

type object = map[string]any

// gateway calls members through their JSON gateway, so that no client library retries or chooses a member.
type gateway struct {
	web   *http.Client
	token string
}

// probe asks each member once a second for its readiness and its gRPC health, and at the same time for a write. The
// endpoints have no TLS. It never returns.
func probe(endpoints []string) {
	members := gateway{web: &http.Client{Timeout: timeout, Transport: &http.Transport{MaxIdleConnsPerHost: 16}}}
	if *password != "" {
		login := members.mustCall(endpoints[0], "auth/authenticate", object{"name": "root", "password": *password})
		members.token = fmt.Sprint(login["token"])
	}
	members.abandonLease(endpoints)

	var healths []healthpb.HealthClient
	for _, endpoint := range endpoints {
		connection, err := grpc.NewClient(hostAndPort(endpoint), grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			log.Fatal(err)
		}
		healths = append(healths, healthpb.NewHealthClient(connection))
	}
	for began := range time.Tick(time.Second) {
		for number, endpoint := range endpoints {
			go func() { report(fmt.Sprint("readyz", number), began, 0, checkReady(members.web, endpoint)) }()
			go func() { report(fmt.Sprint("health", number), began, 0, checkServing(healths[number])) }()
			go func() {
				_, err := members.call(endpoint, "kv/put", object{"key": []byte("probe")})
				report(fmt.Sprint("write", number), began, 0, err)
			}()
		}
	}
}

// abandonLease grants a lease that is never renewed, and reports when the first member has deleted its key.
func (members gateway) abandonLease(endpoints []string) {
	began, key := time.Now(), []byte("abandoned")
	lease := members.mustCall(endpoints[0], "lease/grant", object{"TTL": abandonedSeconds})
	members.mustCall(endpoints[0], "kv/put", object{"key": key, "lease": lease["ID"]})
	report("put", began, 0, nil)

	for _, endpoint := range endpoints {
		go func() {
			time.Sleep(abandonedSeconds * time.Second / 2)
			for range time.Tick(expiryInterval) {
				found, err := members.call(endpoint, "kv/range", object{"key": key, "serializable": true})
				if err == nil && found["kvs"] == nil {
					report("expiry", began, 0, nil)
					return
				}
			}
		}()
	}
}

func (members gateway) call(endpoint, path string, body object) (object, error) {
	text, err := json.Marshal(body)
	if err != nil {
		return nil, err
	}
	request, err := http.NewRequest(http.MethodPost, endpoint+"/v3/"+path, bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	if members.token != "" {
		request.Header.Set("Authorization", members.token)
	}
	text, err = fetch(members.web, request)
	if err != nil {
		return nil, err
	}
	var response object
	return response, json.Unmarshal(text, &response)
}

func (members gateway) mustCall(endpoint, path string, body object) object {
	response, err := members.call(endpoint, path, body)
	if err != nil {
		log.Fatal(err)
	}
	return response
}

func fetch(web *http.Client, request *http.Request) ([]byte, error) {
	response, err := web.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %q", response.Status, body)
	}
	return body, err
}

func checkReady(web *http.Client, endpoint string) error {
	ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, endpoint+"/readyz", nil)
	if err == nil {
		_, err = fetch(web, request)
	}
	return err
}

func checkServing(health healthpb.HealthClient) error {
	ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	response, err := health.Check(ctx, &healthpb.HealthCheckRequest{})
	if err == nil && response.Status != healthpb.HealthCheckResponse_SERVING {
		return errors.New(response.Status.String())
	}
	return err
}
