package holdfast

import (
	"context"
	"sync"
)

// maxRefreshes limits a client's background refreshes. A later read starts one that was left out.
const maxRefreshes = 64

// tasks owns the goroutines of flights, refreshes and leases. Close waits for them while the connections are open.
type tasks struct {
	// closing ends when Close is called.
	closing context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	mutex      sync.Mutex
	refreshing map[string]bool
}

func newTasks() *tasks {
	t := &tasks{refreshing: map[string]bool{}}
	t.closing, t.cancel = context.WithCancel(context.Background())
	return t
}

// spawn runs the function in the background. It returns false instead if the client is closing.
func (t *tasks) spawn(run func()) bool {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if t.closing.Err() != nil {
		return false
	}
	t.running.Add(1)
	go func() {
		defer t.running.Done()
		run()
	}()
	return true
}

// refresh runs the function in the background, unless the key or too many others are being refreshed.
func (t *tasks) refresh(key string, run func()) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if t.closing.Err() != nil || t.refreshing[key] || len(t.refreshing) >= maxRefreshes {
		return
	}
	t.refreshing[key] = true
	t.running.Add(1)
	go func() {
		defer t.running.Done()
		run()
		t.mutex.Lock()
		defer t.mutex.Unlock()
		delete(t.refreshing, key)
	}()
}

func (t *tasks) close() {
	t.mutex.Lock()
	t.cancel()
	t.mutex.Unlock()
	t.running.Wait()
}
