package holdfast_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"holdfast"
)

// patience bounds waits for a state on a busy machine.
const patience = 60 * time.Second

// originDelay is longer than a client waits before it probes the nodes, and before it asks a second one.
const originDelay = 3 * time.Second

type object = map[string]any

// shared is a cluster that no test may disturb. A bulk change would, because it reaches the watches of other tests.
// Node i is in the region "r<i>".
var shared *cluster

func TestMain(m *testing.M) {
	origin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/slow":
			time.Sleep(originDelay)
		case "/endless-callers", "/endless-close", "/endless-deadline":
			<-r.Context().Done()
		case "/absent":
			w.WriteHeader(http.StatusNotFound)
		case "/broken":
			w.WriteHeader(http.StatusInternalServerError)
		}
		fmt.Fprint(w, "from the origin")
	}))
	defer origin.Close()
	var err error
	shared, err = startCluster(3, object{"shards": 4}, object{
		"upstreams":       object{"origin": object{"http": object{"url": origin.URL + "/{1}"}, "fetch_timeout": "1m"}},
		"policies":        []object{{"match": "origin/*", "upstream": "origin", "ttl": "60s"}},
		"policy_defaults": object{"max_value_bytes": "8MiB"},
	})
	defer shared.stop()
	if err != nil {
		panic(err)
	}
	m.Run()
}

type cluster struct {
	directory string
	endpoints []string
	admins    []string
	processes []*exec.Cmd
}

// ownCluster starts a cluster for one test.
func ownCluster(t *testing.T, nodes int, settings, sections object) *cluster {
	c, err := startCluster(nodes, settings, sections)
	t.Cleanup(c.stop)
	check(t, err)
	return c
}

// startCluster adds settings to the configuration's cluster section, and sections to its top level.
func startCluster(nodes int, settings, sections object) (*cluster, error) {
	c := &cluster{processes: make([]*exec.Cmd, nodes)}
	var err error
	if c.directory, err = os.MkdirTemp("", "holdfast-go"); err != nil {
		return c, err
	}
	var peers []string
	for range nodes {
		c.endpoints, c.admins, peers = append(c.endpoints, freeAddress()), append(c.admins, freeAddress()), append(peers, freeAddress())
	}
	formation := object{"expect": min(nodes, 3), "discover": peers}
	maps.Copy(formation, settings)
	for i := range nodes {
		config := object{
			"node":    object{"name": fmt.Sprint("n", i), "region": fmt.Sprint("r", i), "data_dir": c.path(i, "data")},
			"listen":  object{"client": c.endpoints[i], "admin": c.admins[i], "peer": peers[i]},
			"cluster": formation,
		}
		maps.Copy(config, sections)
		text, _ := json.Marshal(config)
		if err := errors.Join(os.WriteFile(c.path(i, "yaml"), text, 0o600), c.start(i)); err != nil {
			return c, err
		}
		// The voters form the cluster before any other node joins.
		for ready := 0; i >= min(nodes, 3)-1 && ready <= i; ready++ {
			if err := c.awaitReady(ready); err != nil {
				return c, err
			}
		}
	}
	return c, nil
}

func (c *cluster) path(node int, extension string) string {
	return filepath.Join(c.directory, fmt.Sprintf("n%d.%s", node, extension))
}

func (c *cluster) start(node int) error {
	log, err := os.Create(c.path(node, "log"))
	if err != nil {
		return err
	}
	defer log.Close()
	command := []string{filepath.Join(os.Getenv("HOLDFAST_BIN"), "holdfastd"), "--config", c.path(node, "yaml")}
	// A panic in a test skips the cleanup.
	if _, err := exec.LookPath("setpriv"); err == nil {
		command = append([]string{"setpriv", "--pdeathsig", "KILL"}, command...)
	}
	process := exec.Command(command[0], command[1:]...)
	process.Stdout, process.Stderr = log, log
	if err = process.Start(); err == nil {
		c.processes[node] = process
	}
	return err
}

func (c *cluster) awaitReady(node int) error {
	web := http.Client{Timeout: time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	for end := time.Now().Add(patience); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		if response, err := web.Get("http://" + c.admins[node] + "/readyz/write"); err == nil {
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
		}
	}
	log, _ := os.ReadFile(c.path(node, "log"))
	return fmt.Errorf("node %d is not ready:\n%s", node, log)
}

func (c *cluster) kill(node int) {
	if process := c.processes[node]; process != nil {
		process.Process.Kill()
		process.Wait()
	}
}

func (c *cluster) stop() {
	for node := range c.processes {
		c.kill(node)
	}
	os.RemoveAll(c.directory)
}

// connect defaults to the shared cluster, and to a timeout that a busy machine meets.
func connect(t *testing.T, config holdfast.Config) *holdfast.Client {
	t.Helper()
	if config.Endpoints == nil {
		config.Endpoints = shared.endpoints
	}
	if config.Timeout == 0 {
		config.Timeout = patience / 2
	}
	client, err := holdfast.New(config)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// begin makes the test parallel, and returns a context, a client of the shared cluster and a key of the test's own.
func begin(t *testing.T) (context.Context, *holdfast.Client, string) {
	t.Parallel()
	return t.Context(), connect(t, holdfast.Config{}), t.Name()
}

func until(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %.200v, want %.200v", fmt.Sprint(got), fmt.Sprint(want))
	}
}

func fails(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got the error %v, want %v", err, want)
	}
}

func set(t *testing.T, client *holdfast.Client, key, value string, options ...holdfast.SetOption) uint64 {
	t.Helper()
	version, err := client.Set(t.Context(), key, []byte(value), options...)
	check(t, err)
	return version
}

func get(t *testing.T, client *holdfast.Client, key string, options ...holdfast.ReadOption) holdfast.Entry {
	t.Helper()
	entry, err := client.Get(t.Context(), key, options...)
	check(t, err)
	return entry
}

func second[T any](_ T, err error) error { return err }
