package holdfast

import (
	"container/list"
	"context"
	"sync"
	"time"
)

// suspiciousWait is how long a caller must have waited for another's load before its leaving suggests that the load hangs.
const suspiciousWait = time.Second

// loadGroup has the callers of a flight. It decides whose load functions run, and which result settles the flight.
//
// A load function may depend on its caller's deadline or transaction. So when a caller gives up, another one loads too,
// and a failure counts only while its own caller waits.
type loadGroup struct {
	// ctx ends when the group has settled: it has a winner, no caller, or no load that runs or can start.
	ctx    context.Context
	cancel context.CancelFunc

	mutex sync.Mutex
	// callers are in the order of joining.
	callers list.List
	// running has the callers, present or not, whose loads can still win.
	running map[*caller]bool
	// isClosed means that no caller joins and no load starts.
	isClosed bool
	// needsLoad means that a caller has given up since the last start. timer starts that load if it is too early.
	needsLoad bool
	timer     *time.Timer
	lastStart time.Time
	interval  time.Duration
	// wasCutOff means that a slow load has ended with its caller.
	wasCutOff bool

	// These are final once ctx has ended. firstStart is zero before begin.
	firstStart time.Time
	winner     *loadRun
	// isOrphan means that the winner's caller had left.
	isOrphan bool
}

func newLoadGroup(starter *caller) *loadGroup {
	g := &loadGroup{running: map[*caller]bool{}}
	g.ctx, g.cancel = context.WithCancel(context.WithoutCancel(starter.ctx))
	starter.membership = g.callers.PushBack(starter)
	return g
}

func (g *loadGroup) isOpen() bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	return !g.isClosed
}

// join returns false if the group is closed.
func (g *loadGroup) join(c *caller) bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if g.isClosed {
		return false
	}
	c.membership = g.callers.PushBack(c)
	g.advance()
	return true
}

// leave removes the caller. No load of it starts afterwards.
func (g *loadGroup) leave(c *caller) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.remove(c)
	g.advance()
}

// begin starts the first load, which is the starter's unless that has given up.
func (g *loadGroup) begin(starter *caller) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.firstStart = time.Now()
	if starter.membership != nil && starter.interruption() == nil {
		g.start(starter)
	}
	g.advance()
}

// close admits no more callers or loads. A running load can still win.
func (g *loadGroup) close() {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.isClosed = true
}

// finish takes the result of a load.
func (g *loadGroup) finish(c *caller) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if c.interruption() != nil {
		// The function may have noticed that before its caller did.
		g.remove(c)
	}
	canWin := g.running[c]
	delete(g.running, c)
	if hasLeft := c.membership == nil; canWin && g.callers.Len() > 0 && (!hasLeft || c.run.outcome.err == nil) {
		g.winner, g.isOrphan = c.run, hasLeft
		g.settle()
	}
	g.advance()
}

// The methods below need the mutex.

func (g *loadGroup) remove(c *caller) {
	if c.membership == nil {
		return
	}
	g.callers.Remove(c.membership)
	c.membership = nil
	if c.interruption() != nil && (c.run != nil || time.Since(c.arrival) >= suspiciousWait) {
		g.needsLoad = true
	}
	if c.run != nil && !(c.run.isDetached && g.running[c]) {
		// A cancelled function may return a partial value.
		g.wasCutOff = g.wasCutOff || g.running[c] && time.Since(g.lastStart) >= suspiciousWait
		delete(g.running, c)
		c.run.cancel()
	}
}

// advance starts a load if one is due, or settles the group if no result can come.
func (g *loadGroup) advance() {
	if g.callers.Len() == 0 {
		g.settle()
	}
	if g.ctx.Err() != nil || g.firstStart.IsZero() || len(g.running) > 0 && !g.needsLoad {
		return
	}
	// Doubling the interval keeps the additional loads on a slow source few.
	pause := time.Until(g.lastStart.Add(2 * g.interval))
	switch next := g.newestIdle(); {
	case next == nil && len(g.running) == 0:
		g.settle()
	case next == nil:
	case len(g.running) == 0 || pause <= 0:
		g.start(next)
	case g.timer == nil:
		g.timer = time.AfterFunc(pause, func() {
			g.mutex.Lock()
			defer g.mutex.Unlock()
			g.advance()
		})
	default:
		g.timer.Reset(pause)
	}
}

// newestIdle returns the caller to load next, or nil. The newest is likely to have the most time left.
func (g *loadGroup) newestIdle() *caller {
	for element := g.callers.Back(); element != nil && !g.isClosed; element = element.Prev() {
		if c := element.Value.(*caller); c.run == nil && c.interruption() == nil {
			return c
		}
	}
	return nil
}

func (g *loadGroup) start(c *caller) {
	isOnly := len(g.running) == 0
	// Otherwise a load that is slower than every deadline would never finish.
	isDetached := isOnly && (c.mode == backgroundMode || c.mode == defaultMode && g.wasCutOff)
	if g.interval = 0; !isOnly || g.wasCutOff {
		g.interval = time.Since(g.lastStart)
	}
	g.lastStart, g.needsLoad = time.Now(), false
	c.run = c.startLoad(c.ctx, isDetached, func() { g.finish(c) })
	g.running[c] = true
}

// settle cancels the loads that no caller waits for. The others end with their callers.
func (g *loadGroup) settle() {
	g.isClosed = true
	for c := range g.running {
		if c.membership == nil {
			c.run.cancel()
		}
	}
	clear(g.running)
	if g.timer != nil {
		g.timer.Stop()
	}
	g.cancel()
}
