package holdfast

import (
	"context"
	"sync/atomic"
)

// loadScope marks the context of a load function, so that the get-or-load calls within it can tell. It counts only while
// the function runs, because the context may be kept for longer. A nil scope stands for a call outside any load.
type loadScope struct {
	key      string
	parent   *loadScope
	hasEnded atomic.Bool
	// isTainted means that the function was given a stale value.
	isTainted atomic.Bool
}

type loadScopeKey struct{}

// enterScope returns the context for a load of the key, and its scope.
func enterScope(ctx context.Context, key string) (context.Context, *loadScope) {
	scope := &loadScope{key: key, parent: scopeOf(ctx)}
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

// isLoading reports whether this or an enclosing function is loading the key.
func (s *loadScope) isLoading(key string) bool {
	for ; s != nil; s = s.parent {
		if s.key == key && !s.hasEnded.Load() {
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
