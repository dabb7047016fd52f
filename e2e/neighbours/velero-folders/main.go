// Command velero-folders is the cloud of Velero in tests. Buckets, snapshots of local volumes and restored volumes are folders
// below the setting "root".
package main

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/sirupsen/logrus"
	"github.com/vmware-tanzu/velero/pkg/plugin/framework"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
)

const maxCopyAttempts = 50

type folders struct{ root string }

func main() {
	create := func(logrus.FieldLogger) (any, error) { return &folders{}, nil }
	framework.NewServer().RegisterObjectStore("cairn.test/folders", create).RegisterVolumeSnapshotter("cairn.test/folders", create).Serve()
}

func (f *folders) Init(config map[string]string) error {
	f.root = config["root"]
	return nil
}

func (f *folders) PutObject(bucket, key string, body io.Reader) error {
	path := filepath.Join(f.root, bucket, key)
	data, err := io.ReadAll(body)
	return errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, data, 0o600))
}

func (f *folders) ObjectExists(bucket, key string) (bool, error) {
	keys, err := f.ListObjects(bucket, key)
	return slices.Contains(keys, key), err
}

func (f *folders) GetObject(bucket, key string) (io.ReadCloser, error) {
	return os.Open(filepath.Join(f.root, bucket, key))
}

func (f *folders) ListObjects(bucket, prefix string) (keys []string, err error) {
	err = fs.WalkDir(os.DirFS(filepath.Join(f.root, bucket)), ".", func(key string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && strings.HasPrefix(key, prefix) {
			keys = append(keys, key)
		}
		return err
	})
	return keys, err
}

func (f *folders) ListCommonPrefixes(bucket, prefix, delimiter string) (prefixes []string, err error) {
	keys, err := f.ListObjects(bucket, prefix)
	for _, key := range keys {
		if first, _, found := strings.Cut(key[len(prefix):], delimiter); found {
			prefixes = append(prefixes, prefix+first+delimiter)
		}
	}
	return slices.Compact(prefixes), err
}

func (f *folders) DeleteObject(bucket, key string) error {
	return os.Remove(filepath.Join(f.root, bucket, key))
}

func (*folders) CreateSignedURL(string, string, time.Duration) (string, error) {
	return "", errors.ErrUnsupported
}

func (*folders) GetVolumeID(volume runtime.Unstructured) (string, error) {
	path, _, err := unstructured.NestedString(volume.UnstructuredContent(), "spec", "local", "path")
	return path, err
}

func (*folders) SetVolumeID(volume runtime.Unstructured, path string) (runtime.Unstructured, error) {
	return volume, unstructured.SetNestedField(volume.UnstructuredContent(), path, "spec", "local", "path")
}

func (*folders) GetVolumeInfo(string, string) (string, *int64, error) {
	return "folder", nil, nil
}

// A snapshot is of one moment, so a copy counts only if the volume has not changed meanwhile.
func (f *folders) CreateSnapshot(volume, _ string, _ map[string]string) (string, error) {
	for range maxCopyAttempts {
		snapshot, err := os.MkdirTemp(f.root, "volume")
		if err != nil {
			return "", err
		}
		if exec.Command("cp", "-aT", volume, snapshot).Run() == nil && exec.Command("diff", "-rq", volume, snapshot).Run() == nil {
			return snapshot, nil
		}
		if err := os.RemoveAll(snapshot); err != nil {
			return "", err
		}
	}
	return "", errors.New(volume + " keeps changing")
}

func (f *folders) CreateVolumeFromSnapshot(snapshot, _, _ string, _ *int64) (string, error) {
	return f.CreateSnapshot(snapshot, "", nil)
}

func (*folders) DeleteSnapshot(snapshot string) error {
	return os.RemoveAll(snapshot)
}
