package holdfast_test

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"time"

	"holdfast"
)

type user struct{ Name string }

func returning[T any](loaded holdfast.Loaded[T]) func(context.Context) (holdfast.Loaded[T], error) {
	return func(context.Context) (holdfast.Loaded[T], error) { return loaded, nil }
}

func TestJSONValueRoundTrips(t *testing.T) {
	ctx, client, key := begin(t)
	fails(t, second(holdfast.GetJSON[user](ctx, client, key)), holdfast.ErrNotFound)
	version, err := holdfast.SetJSON(ctx, client, key, user{"Ada"}, holdfast.IfAbsent())
	check(t, err)
	read, err := holdfast.GetJSON[user](ctx, client, key)
	check(t, err)
	equal(t, read.Value, user{"Ada"})
	equal(t, read.Version, version)
	equal(t, read.ContentType, "application/json")
}

func TestLoadJSONStoresTheResultWithItsOptions(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	key := t.Name()
	client := connect(t, holdfast.Config{Endpoints: ownCluster(t, 1, nil, nil).endpoints})
	ada := &user{"Ada"}
	load := returning(holdfast.Found(ada, holdfast.TTL(time.Minute), holdfast.Tags(key)))
	loaded, err := holdfast.LoadJSON(ctx, client, key, load, holdfast.TTL(time.Hour))
	check(t, err)
	equal(t, *loaded.Value, *ada)
	equal(t, loaded.Value == ada, false)
	stored := get(t, client, key)
	equal(t, stored.ContentType, "application/json")
	equal(t, stored.Answer.GetTtlMs() <= time.Minute.Milliseconds(), true)

	check(t, second(client.Invalidate(ctx, holdfast.Tag(key))))
	equal(t, get(t, client, key).State, holdfast.StaleOnError)
}

func TestLoadJSONReportsNotFound(t *testing.T) {
	ctx, client, key := begin(t)
	loaded, err := holdfast.LoadJSON(ctx, client, key, returning(holdfast.NotFound[user]()))
	fails(t, err, holdfast.ErrNotFound)
	equal(t, loaded.State, holdfast.Negative)
}

func TestValueWithoutAJSONFormIsInvalid(t *testing.T) {
	ctx, client, key := begin(t)
	for _, err := range []error{
		second(holdfast.SetJSON(ctx, client, key, func() {})),
		second(holdfast.LoadJSON(ctx, client, key, returning(holdfast.Found(func() {})))),
	} {
		fails(t, err, holdfast.ErrInvalid)
		equal(t, errors.As(err, new(*json.UnsupportedTypeError)), true)
	}
}

func TestValueOfAnotherTypeDoesNotDecode(t *testing.T) {
	ctx, client, key := begin(t)
	set(t, client, key, `{"Name": 7}`)
	read, err := holdfast.LoadJSON(ctx, client, key, returning(holdfast.Found(user{"Ada"})))
	fails(t, err, holdfast.ErrDecode)
	equal(t, strings.Contains(err.Error(), key), true)
	equal(t, string(read.Entry.Value), `{"Name": 7}`)
}
