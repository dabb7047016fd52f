package main

import (
	"bufio"
	"encoding/gob"
	"errors"
	"fmt"
	"os"
	"time"
)

// A recording has the messages that an API server sent to its store.
type recording struct {
	// The objects of the filled cluster, without those that expire.
	Objects []object
	// The watch requests and lease grants before the lap, on which its messages rely.
	Setup []*message
	// The messages of the running cluster, and how long it ran.
	Lap       []*message
	LapLength time.Duration
}

type object struct{ Key, Value []byte }

// A message is one request, with the facts of its response that a replay needs.
type message struct {
	// The cluster's time since the lap began.
	At time.Duration
	// The API server has a connection for each kind of object. They are numbered from 0, as are all streams.
	Connection int
	Stream     int
	Method     string
	Request    []byte
	// The store's revision when the request arrived.
	Revision int64
	// For a transaction, whether its comparison held.
	Succeeded bool
}

// save writes the file under another name first, so that an interrupted run leaves no recording.
func (r *recording) save(path string) error {
	file, err := os.Create(path + ".part")
	if err != nil {
		return err
	}
	if err := errors.Join(gob.NewEncoder(file).Encode(r), file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), path)
}

func loadRecording(path string) (*recording, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	var r recording
	if err := gob.NewDecoder(bufio.NewReader(file)).Decode(&r); err != nil {
		return nil, fmt.Errorf("%s is no recording; delete it to record again: %w", path, err)
	}
	return &r, nil
}
