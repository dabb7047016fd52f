package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"math"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

const (
	// The pause before a failed call, watch or connection is tried again.
	retryDelay = 100 * time.Millisecond
	// The API server's timeout for a connection.
	dialTimeout = 20 * time.Second
)

// connect returns a connection of the API server with this number.
func connect(s settings, number int) *grpc.ClientConn {
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(reloadingTLS{credentials.NewTLS(nil), s.pki}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
	}
	if s.expectsFaults {
		pauses := backoff.Config{BaseDelay: retryDelay, Multiplier: 1, MaxDelay: retryDelay}
		options = append(options, grpc.WithUnaryInterceptor(repeatFailedCall),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: dialTimeout}))
	}
	members := strings.Split(s.endpoints, ",")
	connection, err := grpc.NewClient("passthrough:///"+members[number%len(members)], options...)
	check(err)
	return connection
}

// isTransient returns whether the error says only that the store did not answer.
func isTransient(err error) bool {
	switch status.Code(err) {
	case codes.Canceled, codes.DeadlineExceeded, codes.Unavailable, codes.ResourceExhausted:
		return true
	}
	return false
}

// repeatFailedCall tries until the call's deadline, as Kubernetes' components do.
func repeatFailedCall(ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	for ; ; time.Sleep(retryDelay) {
		if err := invoke(ctx, method, request, response, connection, options...); !isTransient(err) || ctx.Err() != nil {
			return err
		}
	}
}

// reloadingTLS reads the files of its folder for each handshake, so it follows a rotation of the CA.
type reloadingTLS struct {
	credentials.TransportCredentials
	folder string
}

func (r reloadingTLS) Clone() credentials.TransportCredentials { return r }

func (r reloadingTLS) ClientHandshake(ctx context.Context, name string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	pair, err := tls.LoadX509KeyPair(filepath.Join(r.folder, "tls.crt"), filepath.Join(r.folder, "tls.key"))
	if err != nil {
		return nil, nil, err
	}
	authorities, err := os.ReadFile(filepath.Join(r.folder, "ca.crt"))
	if err != nil {
		return nil, nil, err
	}
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(authorities)
	return credentials.NewTLS(config).ClientHandshake(ctx, name, raw)
}
