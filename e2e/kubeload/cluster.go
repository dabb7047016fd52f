package main

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"log"
	mathrand "math/rand/v2"
	"net/url"
	"slices"
	"sync"
	"time"
)

const (
	podsPerNode = 10
	// Pods are spread over namespaces, and within them over deployments.
	namespaceCount    = 50
	podsPerDeployment = 20
	// The defaults of the kubelet.
	leaseInterval      = 10 * time.Second
	nodeStatusInterval = 5 * time.Minute
	// Each node has one pod replaced in this time: 20 pods per second in a cluster of 5,000 nodes.
	churnInterval = 250 * time.Second
	// The time between two steps of a pod's start or end.
	stepInterval = 100 * time.Millisecond
	// The page size of kubectl and of controllers.
	pageSize = 500
	// Requests in flight to the API server.
	workerCount = 8
	// A line of progress is printed after this many actions.
	progressActions = 5000
)

// A cluster sends to the API server what kubelets, controllers and the scheduler would send.
type cluster struct {
	api    *apiServer
	nodes  []*node
	pods   []*pod
	random *mathrand.Rand
}

// The exported fields and methods of nodes, pods and events are used by the templates in `objects`.
type node struct {
	stamps
	Number    int
	Name, UID string
	Lease     objectMeta
}

type pod struct {
	stamps
	Number                      int
	Name, Namespace, Deployment string
	// The UID of the pod's ReplicaSet.
	Owner string
	// `NodeName` is the name of `Node` if the pod is created there, and empty if it is scheduled.
	Node     *node
	NodeName string
	Phase    string
	IsReady  bool
}

type event struct {
	*pod
	Reason, Message, Component string
}

// stamps gives templates the values that differ in each real object, and so do not compress.
type stamps struct{}

func (stamps) Now() string      { return time.Now().UTC().Format(time.RFC3339) }
func (stamps) NowMicro() string { return time.Now().UTC().Format("2006-01-02T15:04:05.000000Z") }
func (stamps) Hex(digits int) string {
	random := make([]byte, digits)
	rand.Read(random)
	return fmt.Sprintf("%x", random)[:digits]
}

func (s stamps) NewUID() string {
	return fmt.Sprintf("%s-%s-%s-%s-%s", s.Hex(8), s.Hex(4), s.Hex(4), s.Hex(4), s.Hex(12))
}

func (n *node) Address() string { return fmt.Sprintf("10.0.%d.%d", n.Number/250, n.Number%250+1) }
func (p *pod) Address() string {
	return fmt.Sprintf("10.%d.%d.%d", 64+p.Number>>16, p.Number>>8&255, p.Number&255)
}
func (p *pod) path() string { return "/api/v1/namespaces/" + p.Namespace + "/pods/" + p.Name }

// An action happens at a time of the cluster. The actions of one lane run in order.
type action struct {
	at   time.Duration
	lane int
	run  func() error
}

func newCluster(api *apiServer, nodeCount int) *cluster {
	c := &cluster{api: api, random: mathrand.New(mathrand.NewPCG(1, 1))}
	for number := range nodeCount {
		name := fmt.Sprintf("ip-10-0-%d-%d.eu-west-1.compute.internal", number/250, number%250+1)
		c.nodes = append(c.nodes, &node{Number: number, Name: name, UID: stamps{}.NewUID()})
	}
	var owner string
	for number := range nodeCount * podsPerNode {
		if number%podsPerDeployment == 0 {
			owner = stamps{}.NewUID()
		}
		p := c.newPod(number, owner)
		p.NodeName = p.Node.Name
		c.pods = append(c.pods, p)
	}
	return c
}

func (c *cluster) newPod(number int, owner string) *pod {
	deployment := number / podsPerDeployment
	p := &pod{
		Number:     number,
		Namespace:  fmt.Sprintf("team-%d", deployment%namespaceCount),
		Deployment: fmt.Sprintf("service-%d", deployment),
		Owner:      owner,
		Node:       c.nodes[c.random.IntN(len(c.nodes))],
	}
	p.Name = fmt.Sprintf("%s-%s-%s", p.Deployment, owner[:8], p.Hex(8))
	return p
}

// fill creates the namespaces, the nodes with their leases, and running pods.
func (c *cluster) fill() error {
	for number := range namespaceCount {
		name := fmt.Sprintf("team-%d", number)
		steps := []func() error{
			c.sender(apiRequest{"POST", "/api/v1/namespaces", "kubectl", "name.json", name}),
			c.sender(apiRequest{"POST", "/api/v1/namespaces/" + name + "/serviceaccounts", "kubectl", "name.json", "default"}),
		}
		for _, step := range steps {
			if err := step(); err != nil {
				return err
			}
		}
	}

	var actions []action
	for _, n := range c.nodes {
		actions = append(actions,
			action{0, n.Number, c.sender(apiRequest{"POST", "/api/v1/nodes", "kubelet", "node.json", n})},
			action{0, n.Number, func() error { return c.writeLease("POST", "", n) }})
	}
	for _, p := range c.pods {
		actions = append(actions,
			action{0, p.Number, c.createPod(p)},
			action{0, p.Number, c.reportPod(p, "Running", true)})
	}
	return runActions(actions, func(time.Duration) {})
}

// run lets the cluster work for `length` of its own time. On a small machine that takes longer, so each action first
// reports the cluster's time to `setClock`.
func (c *cluster) run(length time.Duration, setClock func(time.Duration)) error {
	var actions []action
	for _, n := range c.nodes {
		for at := c.timeBelow(leaseInterval); at < length; at += leaseInterval {
			actions = append(actions, action{at, n.Number, func() error { return c.writeLease("PUT", "/"+n.Name, n) }})
		}
		for at := c.timeBelow(nodeStatusInterval); at < length; at += nodeStatusInterval {
			report := apiRequest{"PATCH", "/api/v1/nodes/" + n.Name + "/status", "kubelet", "node-status.json", n}
			actions = append(actions, action{at, n.Number, c.sender(report)})
		}
	}

	replacedCount := max(1, int(length*time.Duration(len(c.nodes))/churnInterval))
	for _, number := range c.random.Perm(len(c.pods))[:replacedCount] {
		steps := c.replacePod(c.pods[number])
		began := c.timeBelow(length - time.Duration(len(steps))*stepInterval)
		for index, step := range steps {
			actions = append(actions, action{began + time.Duration(index)*stepInterval, number, step})
		}
	}

	// Some tool lists all pods, and all events, once in each lap.
	actions = append(actions, c.list("/api/v1/pods", len(c.pods), length)...)
	actions = append(actions, c.list("/api/v1/events", 4*replacedCount, length)...)
	slices.SortStableFunc(actions, func(a, b action) int { return cmp.Compare(a.at, b.at) })
	return runActions(actions, setClock)
}

func (c *cluster) timeBelow(limit time.Duration) time.Duration {
	return time.Duration(c.random.Int64N(int64(limit)))
}

// replacePod returns the steps of a rolling update for one pod: its successor starts, and then it ends.
func (c *cluster) replacePod(old *pod) []func() error {
	p := c.newPod(old.Number, old.Owner)
	get := func(p *pod) func() error { return c.sender(apiRequest{"GET", p.path(), "kubelet", "", nil}) }
	return []func() error{
		c.createPod(p),
		c.sender(apiRequest{"POST", p.path() + "/binding", "kube-scheduler", "binding.json", p}),
		c.createEvent(p, "default-scheduler", "Scheduled", "Successfully assigned "+p.Name+" to "+p.Node.Name),
		get(p), c.reportPod(p, "Pending", false),
		c.createEvent(p, "kubelet", "Pulled", "Container image already present on machine"),
		c.createEvent(p, "kubelet", "Created", "Created container: server"),
		c.createEvent(p, "kubelet", "Started", "Started container server"),
		get(p), c.reportPod(p, "Running", false),
		get(p), c.reportPod(p, "Running", true),

		c.sender(apiRequest{"DELETE", old.path(), "kube-controller-manager", "", nil}),
		c.createEvent(old, "kubelet", "Killing", "Stopping container server"),
		get(old), c.reportPod(old, "Succeeded", false),
		c.sender(apiRequest{"DELETE", old.path() + "?gracePeriodSeconds=0", "kubelet", "", nil}),
	}
}

// list returns the actions that read the pages of about `count` objects, in the last tenth of a lap.
func (c *cluster) list(path string, count int, lapLength time.Duration) (actions []action) {
	var page objectMeta
	pageCount := count/pageSize + 1
	for number := range pageCount {
		at := lapLength*9/10 + lapLength/10*time.Duration(number)/time.Duration(pageCount)
		actions = append(actions, action{at, 0, func() error {
			if number > 0 && page.Continue == "" {
				return nil
			}
			query := fmt.Sprintf("?limit=%d&continue=%s", pageSize, url.QueryEscape(page.Continue))
			page = objectMeta{}
			return c.api.send(apiRequest{"GET", path + query, "kubectl", "", nil}, &page)
		}})
	}
	return actions
}

func (c *cluster) sender(request apiRequest) func() error {
	return func() error { return c.api.send(request, nil) }
}

func (c *cluster) writeLease(method, suffix string, n *node) error {
	path := "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases" + suffix
	return c.api.send(apiRequest{method, path, "kubelet", "lease.json", n}, &n.Lease)
}

func (c *cluster) createPod(p *pod) func() error {
	path := "/api/v1/namespaces/" + p.Namespace + "/pods"
	return c.sender(apiRequest{"POST", path, "kube-controller-manager", "pod.json", p})
}

func (c *cluster) reportPod(p *pod, phase string, isReady bool) func() error {
	return func() error {
		p.Phase, p.IsReady = phase, isReady
		return c.api.send(apiRequest{"PATCH", p.path() + "/status", "kubelet", "pod-status.json", p}, nil)
	}
}

func (c *cluster) createEvent(p *pod, component, reason, text string) func() error {
	path := "/api/v1/namespaces/" + p.Namespace + "/events"
	return c.sender(apiRequest{"POST", path, component, "event.json", event{p, reason, text, component}})
}

// runActions starts each action at its time, or later if its lane is busy. It stops at the first error.
func runActions(actions []action, setClock func(time.Duration)) error {
	var lanes [workerCount]chan action
	failures := make(chan error, workerCount)
	var workers sync.WaitGroup
	for index := range lanes {
		lanes[index] = make(chan action, 1)
		workers.Go(func() {
			for a := range lanes[index] {
				if err := a.run(); err != nil {
					failures <- err
					return
				}
			}
		})
	}

	began := time.Now()
	for index, a := range actions {
		time.Sleep(time.Until(began.Add(a.at)))
		setClock(a.at)
		if (index+1)%progressActions == 0 {
			log.Printf("%d of %d requests", index+1, len(actions))
		}
		select {
		case lanes[a.lane%workerCount] <- a:
		case err := <-failures:
			return err
		}
	}
	for _, lane := range lanes {
		close(lane)
	}
	workers.Wait()
	close(failures)
	return <-failures
}
