package holdfast

import "time"

// maxClockSkew is how far the two clocks may disagree about an interval.
const maxClockSkew = 100 * time.Millisecond

var processStart = time.Now()

// instant is a reading of two clocks. The monotonic one stops during a suspend, and the wall clock can be set.
type instant struct{ monotonic, wall time.Duration }

func instantOf(t time.Time) instant {
	return instant{t.Sub(processStart), time.Duration(t.UnixNano())}
}

// since returns the longer of the intervals on both clocks. It is not steady if a suspend or a jump came between.
func (i instant) since(earlier instant) (elapsed time.Duration, isSteady bool) {
	monotonic, wall := i.monotonic-earlier.monotonic, i.wall-earlier.wall
	return max(monotonic, wall), (monotonic - wall).Abs() <= maxClockSkew
}

// elapsedSince is time.Since, except that it counts a suspend.
func elapsedSince(t time.Time) time.Duration {
	elapsed, _ := instantOf(time.Now()).since(instantOf(t))
	return elapsed
}

func milliseconds(count uint64) time.Duration {
	return time.Duration(count) * time.Millisecond
}
