package holdfast

// outcome is how a load, a flight or a call of get-or-load has ended.
type outcome struct {
	entry Entry
	err   error
	// exit repeats the load function's panic or runtime.Goexit.
	exit func()
	// isStale also covers "not found", whose state cannot show it.
	isStale bool
	// token is what the sessions of all callers observe.
	token []byte
	// owner is the loader whose function or session produced the outcome, or nil. Its caller always takes it.
	owner    *loader
	audience audience
}

// audience selects the callers of a flight that take an outcome. The others start over.
type audience int

const (
	allCallers audience = iota
	// earlyCallers arrived before the first load started. A later one may have changed the data since.
	earlyCallers
	ownerOnly
)

// noResult returns the outcome of a caller that has stopped waiting.
func noResult(err error) outcome {
	return outcome{err: err, audience: ownerOnly}
}

// markOvertaken notes that the key has changed during the load.
func (o *outcome) markOvertaken() {
	if o.audience == allCallers {
		o.audience = earlyCallers
	}
}

func (o *outcome) markStale() {
	if o.isStale = true; o.entry.State == Fresh {
		o.entry.State = Stale
	}
}
