package holdfast

import (
	"context"
	"slices"
	"sync/atomic"
)

// loadScope marks the context of a load function, so that the get-or-load calls within it can tell. It counts only while
// the function runs, because the context may be kept for longer. A nil scope stands for a call outside any load.
type loadScope struct {
	key       string
	endpoints []string
	parent    *loadScope
	hasEnded  atomic.Bool
	// isTainted means that the function was given a stale value.
	isTainted atomic.Bool
}

type loadScopeKey struct{}

// enterScope returns the context for a load function, and its scope.
func enterScope(ctx context.Context, l *loader) (context.Context, *loadScope) {
	scope := &loadScope{key: l.key, endpoints: l.client.pool.config.Endpoints, parent: scopeOf(ctx)}
	return context.WithValue(ctx, loadScopeKey{}, scope), scope
}

// scopeOf returns the scope of the innermost load function that still runs.
func scopeOf(ctx context.Context) *loadScope {
	scope, _ := ctx.Value(loadScopeKey{}).(*loadScope)
	for scope != nil && scope.hasEnded.Load() {
		scope = scope.parent
	}
	return scope
}

// isLoading reports whether this or an enclosing function is loading the same key. A client without a common endpoint
// may use another cluster.
func (s *loadScope) isLoading(l *loader) bool {
	isShared := func(address string) bool { return slices.Contains(l.client.pool.config.Endpoints, address) }
	for ; s != nil; s = s.parent {
		if s.key == l.key && !s.hasEnded.Load() && slices.ContainsFunc(s.endpoints, isShared) {
			return true
		}
	}
	return false
}

// taint marks this and every enclosing function's result as stale.
func (s *loadScope) taint() {
	for ; s != nil; s = s.parent {
		s.isTainted.Store(true)
	}
}
