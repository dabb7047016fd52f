// Command go runs the Go recipes for the tests. tests/recipes/driver.rs describes the protocol.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	recipes "cairn.dev/e2e/recipes/go"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type actor struct {
	name  string
	inbox chan []string
}

func main() {
	client, err := recipes.Connect(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	actors := map[string]actor{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		a, exists := actors[words[0]]
		if !exists {
			a = actor{words[0], make(chan []string, 16)}
			actors[a.name] = a
			go func() {
				if err := a.act(client); err != nil {
					log.Println(a.name, err)
					a.say("failed")
				} else {
					a.say("ended")
				}
			}()
		}
		a.inbox <- words[1:]
	}
}

func (a actor) say(text string) { fmt.Println(a.name, text) }

func (a actor) ask(text string) []string {
	a.say(text)
	return <-a.inbox
}

func (a actor) see(items ...string) { a.ask("sees [" + strings.Join(items, ",") + "]") }

func (a actor) serve(alive context.Context, hold recipes.Hold) error {
	for order := a.ask(fmt.Sprint("held ", hold.Token)); order[0] != "return"; {
		if order[0] == "await" {
			<-alive.Done()
			order = a.ask("lost")
			continue
		}
		// The server must refuse the write, not the ended context.
		written, err := hold.Commit(context.Background(), clientv3.OpPut(order[1], order[2]))
		if err != nil {
			return err
		}
		order = a.ask(map[bool]string{true: "written", false: "refused"}[written])
	}
	return nil
}

func (a actor) handle(_ context.Context, id string, payload []byte, _ recipes.Hold) (string, error) {
	result := a.ask(fmt.Sprintf("got %s %s", id, payload))[0]
	if result == "fail" {
		return "", errors.New("the task failed")
	}
	return result, nil
}

func (a actor) act(c *clientv3.Client) error {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	words := <-a.inbox
	// Orders without a TTL ignore it.
	ttl, _ := strconv.ParseInt(words[len(words)-1], 10, 64)
	switch words[0] {
	case "lock":
		return recipes.WithLock(ctx, c, words[1], ttl, a.serve)
	case "campaign":
		recipes.Campaign(ctx, c, words[1], words[2], ttl, a.serve)
	case "leader":
		recipes.FollowLeader(ctx, c, words[1], func(leader string) { a.see(leader) })
	case "enqueue":
		added, err := recipes.Enqueue(ctx, c, words[1], words[2], words[3])
		if err != nil {
			return err
		}
		a.say(map[bool]string{true: "added", false: "known"}[added])
	case "work":
		recipes.Work(ctx, c, words[1], ttl, a.handle)
	case "update":
		return recipes.UpdateConfig(ctx, c, words[1], words[2], func(old string) string {
			return a.ask("read [" + old + "]")[0]
		})
	case "config":
		recipes.FollowConfig(ctx, c, words[1], func(settings map[string]string) {
			var pairs []string
			for _, name := range slices.Sorted(maps.Keys(settings)) {
				pairs = append(pairs, name+"="+settings[name])
			}
			a.see(pairs...)
		})
	case "register":
		go func() {
			<-a.inbox
			stop()
		}()
		recipes.Register(ctx, c, words[1], words[2], ttl)
	case "discover":
		recipes.Discover(ctx, c, words[1], func(addresses []string) { a.see(addresses...) })
	}
	return nil
}
