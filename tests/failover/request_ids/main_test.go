package main

import (
	"fmt"
	"testing"
)

func TestDoneBelowIsTheOldestWriteInFlight(t *testing.T) {
	ids := newRequestIDs()
	first, second := ids.begin(), ids.begin()
	ids.end(second)
	third := ids.begin()
	ids.end(first)
	sent := fmt.Sprint(first.DoneBelow, second.DoneBelow, third.DoneBelow, ids.begin().DoneBelow)
	if sent != "1 1 1 3" {
		t.Fatalf("wrong DoneBelow: %s", sent)
	}
}
