package main

import (
	"fmt"
	"math/rand/v2"
	"time"
)

const (
	podsPerNode       = 30
	podsPerDeployment = 20
	// The limit of Kubernetes' scalability goals.
	podsPerNamespace = 3000

	// The defaults of the kubelet.
	leaseInterval      = 10 * time.Second
	nodeStatusInterval = 5 * time.Minute
	// Each node has one pod replaced in this time: 20 pods a second in a cluster of 5,000 nodes.
	churnInterval = 250 * time.Second
	// With one replacement at a time for this many nodes, the steps of a replacement are 100 ms apart.
	nodesPerReplacement = 100
	// The requests of replacePod, and its reads and events.
	stepsPerReplacement  = 25
	readsPerReplacement  = 4
	eventsPerReplacement = 5
)

// A resource is a kind of object. The sizes of its objects are evenly spread between the two bounds.
type resource struct {
	prefix             string
	minBytes, maxBytes int
}

var (
	pods           = &resource{"/registry/pods/", 4000, 12_000}
	nodes          = &resource{"/registry/minions/", 6000, 14_000}
	nodeLeases     = &resource{"/registry/leases/", 400, 600}
	deployments    = &resource{"/registry/deployments/", 3000, 7000}
	replicaSets    = &resource{"/registry/replicasets/", 2000, 5000}
	endpointSlices = &resource{"/registry/endpointslices/", 3000, 6000}
	events         = &resource{"/registry/events/", 500, 900}
	resources      = []*resource{pods, nodes, nodeLeases, deployments, replicaSets, endpointSlices, events}
)

// An object is a key of the store.
type object struct {
	resource *resource
	key      []byte
	bytes    int
	// It is closed when the last write that was sent has its response. Only then `revision` is valid.
	written chan struct{}
	// The revision of the last put, or 0 while the key does not exist.
	revision int64
}

type verb int

const (
	put verb = iota
	remove
	get
)

// A request is what a component asks of an API server.
type request struct {
	verb   verb
	object *object
}

type deployment struct {
	// The namespace and the name of the ReplicaSet, with which the names of the pods begin.
	podPrefix                         string
	object, replicaSet, endpointSlice *object
}

// A cluster yields the requests of kubelets, controllers and the scheduler. The same size always yields the same ones.
type cluster struct {
	random              *rand.Rand
	nodes, leases, pods []*object
	deployments         []deployment
	// Pods are replaced in this order.
	podOrder []int
	// The remaining steps of each replacement that has begun.
	replacements [][]request
	// How many renewals, status reports, steps and replacements there were.
	renewals, reports, steps, replaced int
}

func newCluster(nodeCount int) *cluster {
	c := &cluster{random: rand.New(rand.NewPCG(1, 1))}
	for _, number := range c.random.Perm(nodeCount) {
		name := fmt.Sprintf("ip-10-0-%d-%d.eu-west-1.compute.internal", number/250, number%250+1)
		c.nodes = append(c.nodes, c.newObject(nodes, name))
		c.leases = append(c.leases, c.newObject(nodeLeases, "kube-node-lease/"+name))
	}

	for number := range nodeCount * podsPerNode {
		if number%podsPerDeployment == 0 {
			name := fmt.Sprintf("%sservice-%d", namespace(number/podsPerNamespace), len(c.deployments))
			replicaSet := fmt.Sprintf("%s-%010x", name, c.random.Uint64()>>24)
			c.deployments = append(c.deployments, deployment{
				replicaSet, c.newObject(deployments, name), c.newObject(replicaSets, replicaSet), c.newObject(endpointSlices, name),
			})
		}
		c.pods = append(c.pods, c.newPod(number))
	}
	c.podOrder = c.random.Perm(len(c.pods))
	c.replacements = make([][]request, max(1, nodeCount/nodesPerReplacement))
	return c
}

func namespace(number int) string { return fmt.Sprintf("team-%d/", number) }

func (c *cluster) newObject(r *resource, name string) *object {
	return &object{resource: r, key: []byte(r.prefix + name), bytes: r.minBytes + c.random.IntN(r.maxBytes-r.minBytes)}
}

func (c *cluster) newPod(number int) *object {
	return c.newObject(pods, fmt.Sprintf("%s-%08x", c.deployments[number/podsPerDeployment].podPrefix, c.random.Uint32()))
}

func (c *cluster) newEvent(pod *object) request {
	return request{put, c.newObject(events, fmt.Sprintf("%s.%016x", pod.key[len(pods.prefix):], c.random.Uint64()))}
}

// objects returns all objects but the events, in random order: a running cluster has changed each at another time.
func (c *cluster) objects() (all []*object) {
	all = append(append(append(all, c.nodes...), c.leases...), c.pods...)
	for _, d := range c.deployments {
		all = append(all, d.object, d.replicaSet, d.endpointSlice)
	}
	c.random.Shuffle(len(all), func(a, b int) { all[a], all[b] = all[b], all[a] })
	return all
}

// rate returns how often in a second something happens that happens to each node once in `interval`.
func (c *cluster) rate(interval time.Duration) float64 {
	return float64(len(c.nodes)) / interval.Seconds()
}

func (c *cluster) writesPerSecond() float64 {
	return c.rate(leaseInterval) + c.rate(nodeStatusInterval) + c.rate(churnInterval)*(stepsPerReplacement-readsPerReplacement)
}

// next returns the next request, and the time since the last one. Requests arrive independently of each other.
func (c *cluster) next() (request, time.Duration) {
	total := c.writesPerSecond() + c.rate(churnInterval)*readsPerReplacement
	pause := time.Duration(c.random.ExpFloat64() / total * float64(time.Second))
	switch drawn := c.random.Float64() * total; {
	case drawn < c.rate(leaseInterval):
		c.renewals++
		return request{put, c.leases[c.renewals%len(c.leases)]}, pause
	case drawn < c.rate(leaseInterval)+c.rate(nodeStatusInterval):
		c.reports++
		return request{put, c.nodes[c.reports%len(c.nodes)]}, pause
	}

	c.steps++
	steps := &c.replacements[c.steps%len(c.replacements)]
	if len(*steps) == 0 {
		c.replaced++
		*steps = c.replacePod(c.podOrder[c.replaced%len(c.pods)])
	}
	step := (*steps)[0]
	*steps = (*steps)[1:]
	return step, pause
}

// replacePod returns the steps of a rolling update for one pod: its successor starts, and then it ends.
func (c *cluster) replacePod(number int) []request {
	old, pod, owner := c.pods[number], c.newPod(number), c.deployments[number/podsPerDeployment]
	c.pods[number] = pod
	return []request{
		// Created and scheduled.
		{put, pod}, {put, owner.replicaSet}, {put, pod}, c.newEvent(pod),
		// Pending, pulled, created, started, running and ready.
		{get, pod}, {put, pod}, c.newEvent(pod), c.newEvent(pod), c.newEvent(pod), {get, pod}, {put, pod}, {get, pod}, {put, pod},
		{put, owner.endpointSlice}, {put, owner.replicaSet}, {put, owner.object},
		// The old pod terminates.
		{put, old}, {put, owner.endpointSlice}, {put, owner.replicaSet}, c.newEvent(old), {get, old}, {put, old}, {remove, old},
		{put, owner.replicaSet}, {put, owner.object},
	}
}
