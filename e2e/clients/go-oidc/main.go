// Logs in with clientv3 and an OIDC token, in the three ways of docs/server/oidc.md.
//
// Usage: go-oidc ENDPOINT USER TOKEN EXPIRED_TOKEN FILE
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// tokenFile sends the content of a file with each call, so that a renewed token is in use at once.
type tokenFile string

func (path tokenFile) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token, err := os.ReadFile(string(path))
	return map[string]string{"token": strings.TrimSpace(string(token))}, err
}

// The test's server has no TLS.
func (tokenFile) RequireTransportSecurity() bool { return false }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// work takes a lock, renews its lease, and watches its own write.
func work(config clientv3.Config) string {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	config.Endpoints, config.Logger = os.Args[1:2], zap.NewNop()
	client, err := clientv3.New(config)
	if err != nil {
		return err.Error()
	}
	defer client.Close()
	put, err := client.Put(ctx, "app/go", "written")
	if err != nil {
		return err.Error()
	}
	session, err := concurrency.NewSession(client)
	check(err)
	check(concurrency.NewMutex(session, "app/lock").Lock(ctx))
	_, err = client.KeepAliveOnce(ctx, session.Lease())
	check(err)
	check(session.Close())
	watched := <-client.Watch(ctx, "app/go", clientv3.WithRev(put.Header.Revision))
	check(watched.Err())
	return string(watched.Events[0].Kv.Value)
}

func main() {
	user, file := os.Args[2], os.Args[5]
	for _, token := range os.Args[3:5] {
		check(os.WriteFile(file, []byte(token+"\n"), 0o600))
		perCall := []grpc.DialOption{grpc.WithPerRPCCredentials(tokenFile(file))}
		fmt.Println("token:", work(clientv3.Config{Token: token}))
		fmt.Println("password:", work(clientv3.Config{Username: user, Password: token}))
		fmt.Println("file:", work(clientv3.Config{DialOptions: perCall}))
	}
}
