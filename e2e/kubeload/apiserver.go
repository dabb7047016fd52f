package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"embed"

	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"text/template"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// The API server must be ready within this time, and answer each request within it.
const apiTimeout = 4 * time.Minute

//go:embed objects
var objectFiles embed.FS

// The bodies of all requests, by file name.
var objects = template.Must(template.ParseFS(objectFiles, "objects/*"))

// An apiServer is a client of kube-apiserver.
type apiServer struct {
	url    string
	client *http.Client
}

// A request to the API server.
type apiRequest struct {
	method, path string
	// The component that sends it. The API server stores that name in the object's managed fields.
	component string
	// The file in `objects` with the body, if it has one, and the values for that template.
	body   string
	values any
}

// The part of a response that later requests need: the first field for an object, and the second for a list.
type objectMeta struct {
	ResourceVersion string
	Continue        string
}

// loadTLS reads ca.crt, and the certificate and key of this name.
func loadTLS(pki, name string) (*tls.Config, error) {
	pair, err := tls.LoadX509KeyPair(filepath.Join(pki, name+".crt"), filepath.Join(pki, name+".key"))
	if err != nil {
		return nil, err
	}
	authority, err := os.ReadFile(filepath.Join(pki, "ca.crt"))
	if err != nil {
		return nil, err
	}
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(authority)
	return config, nil
}

// connectToAPIServer waits until the API server is ready.
func connectToAPIServer(url, pki string) (*apiServer, error) {
	config, err := loadTLS(pki, "admin")
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{TLSClientConfig: config, MaxIdleConnsPerHost: workerCount, DisableCompression: true}
	api := &apiServer{url, &http.Client{Transport: transport, Timeout: apiTimeout}}

	for began := time.Now(); ; time.Sleep(time.Second) {
		err := api.send(apiRequest{method: "GET", path: "/readyz"}, nil)
		if err == nil || time.Since(began) > apiTimeout {
			return api, err
		}
	}
}

// send fails unless the request succeeds. It fills in `meta`, if that is not nil.
func (api *apiServer) send(r apiRequest, meta *objectMeta) error {
	var body bytes.Buffer
	if r.body != "" {
		if err := objects.ExecuteTemplate(&body, r.body, r.values); err != nil {
			return err
		}
	}
	request, err := http.NewRequest(r.method, api.url+r.path, &body)
	if err != nil {
		return err
	}
	request.Header.Set("User-Agent", r.component)
	request.Header.Set("Content-Type", "application/json")
	if r.method == "PATCH" {
		request.Header.Set("Content-Type", "application/strategic-merge-patch+json")
	}
	request.Header.Set("Accept", "application/vnd.kubernetes.protobuf, */*")

	response, err := api.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("%s %s: %s: %q", r.method, r.path, response.Status, content)
	}
	if meta != nil {
		// The response is a magic number and an envelope. Its field 2 is the object, whose field 1 is the metadata.
		metadata := protobufField(protobufField(bytes.TrimPrefix(content, []byte("k8s\x00")), 2), 1)
		meta.ResourceVersion = string(protobufField(metadata, 6))
		meta.Continue = string(protobufField(metadata, 3))
	}
	return nil
}

// protobufField returns the bytes of a message's field, or nil. With JSON, the API server would take minutes for a list.
func protobufField(message []byte, wanted protowire.Number) []byte {
	for {
		number, _, length := protowire.ConsumeField(message)
		if length < 0 {
			return nil
		}
		if number == wanted {
			content, _ := protowire.ConsumeBytes(message[protowire.SizeTag(number):])
			return content
		}
		message = message[length:]
	}
}
