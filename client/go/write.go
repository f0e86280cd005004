package holdfast

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "holdfast/v1"
)

// SetOption changes a [Client.Set]. Every [EntryOption] is one.
type SetOption interface{ applyToSet(*pb.SetRequest) }

// EntryOption describes a value that [Client.Set] or [Client.Load] stores.
type EntryOption func(*pb.SetRequest)

func (o EntryOption) applyToSet(r *pb.SetRequest) { o(r) }

type condition func(*pb.SetRequest)

func (o condition) applyToSet(r *pb.SetRequest) { o(r) }

// TTL sets how long the value is fresh.
func TTL(ttl time.Duration) EntryOption {
	return func(r *pb.SetRequest) { r.Ttl = durationpb.New(ttl) }
}

// StaleWhileRevalidate sets how long after its TTL the value is served while it is refreshed.
func StaleWhileRevalidate(window time.Duration) EntryOption {
	return func(r *pb.SetRequest) { r.StaleWhileRevalidate = durationpb.New(window) }
}

// StaleIfError sets how long after its TTL the value is served if refreshes fail.
func StaleIfError(window time.Duration) EntryOption {
	return func(r *pb.SetRequest) { r.StaleIfError = durationpb.New(window) }
}

// Tags adds tags, by which entries can be deleted, invalidated and watched.
func Tags(tags ...string) EntryOption {
	return func(r *pb.SetRequest) { r.Tags = append(r.Tags, tags...) }
}

// ContentType sets the value's media type.
func ContentType(contentType string) EntryOption {
	return func(r *pb.SetRequest) { r.ContentType = contentType }
}

// IfVersion makes Set fail with [ErrConflict] unless the key has this version.
func IfVersion(version uint64) SetOption {
	return condition(func(r *pb.SetRequest) { r.IfVersion = &version })
}

// IfAbsent makes Set fail with [ErrConflict] if the key has a value.
func IfAbsent() SetOption {
	return condition(func(r *pb.SetRequest) { r.IfAbsent = true })
}

// Target selects the entries to delete, invalidate or watch. The zero value is invalid.
type Target struct {
	kind  targetKind
	value string
}

type targetKind int

const (
	keyTarget targetKind = iota
	tagTarget
	prefixTarget
	allTarget
)

// Key selects one key.
func Key(key string) Target { return Target{keyTarget, key} }

// Tag selects the entries with a tag.
func Tag(tag string) Target { return Target{tagTarget, tag} }

// Prefix selects the keys with a prefix, which must not be empty.
func Prefix(prefix string) Target { return Target{prefixTarget, prefix} }

// All selects all keys.
func All() Target { return Target{kind: allTarget} }

// Set stores a value and returns its version. It replaces the key's lifetime and tags.
func (c *Client) Set(ctx context.Context, key string, value []byte, options ...SetOption) (version uint64, err error) {
	request := &pb.SetRequest{Key: []byte(key), Value: value}
	for _, option := range options {
		option.applyToSet(request)
	}
	c.loads.flights.closeFor(request)
	response, err := write(ctx, c, pb.CacheServiceClient.Set, request, &request.RequestId)
	return response.GetVersion(), err
}

// Delete removes entries. For a [Key], it reports whether there was a value.
func (c *Client) Delete(ctx context.Context, target Target) (existed bool, err error) {
	request := &pb.DeleteRequest{}
	switch target.kind {
	case keyTarget:
		request.Target = &pb.DeleteRequest_Key{Key: []byte(target.value)}
	case tagTarget:
		request.Target = &pb.DeleteRequest_Tag{Tag: target.value}
	case prefixTarget:
		request.Target = &pb.DeleteRequest_Prefix{Prefix: []byte(target.value)}
	case allTarget:
		request.Target = &pb.DeleteRequest_All{All: true}
	}
	c.loads.flights.closeFor(request)
	response, err := write(ctx, c, pb.CacheServiceClient.Delete, request, &request.RequestId)
	return response.GetExisted(), err
}

// Invalidate marks entries as stale. The next read waits for a new value, unless a stale window is set explicitly. For a
// [Key], it reports whether there was a value.
func (c *Client) Invalidate(ctx context.Context, target Target) (existed bool, err error) {
	request := &pb.InvalidateRequest{}
	switch target.kind {
	case keyTarget:
		request.Target = &pb.InvalidateRequest_Key{Key: []byte(target.value)}
	case tagTarget:
		request.Target = &pb.InvalidateRequest_Tag{Tag: target.value}
	case prefixTarget:
		request.Target = &pb.InvalidateRequest_Prefix{Prefix: []byte(target.value)}
	case allTarget:
		request.Target = &pb.InvalidateRequest_All{All: true}
	}
	c.loads.flights.closeFor(request)
	response, err := write(ctx, c, pb.CacheServiceClient.Invalidate, request, &request.RequestId)
	return response.GetExisted(), err
}

// write sends a mutation. id points to the request's field for its ID.
func write[Request proto.Message, Response interface{ GetToken() []byte }](
	ctx context.Context, c *Client, send method[Request, Response], request Request, id **pb.RequestId,
) (response Response, err error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	ctx, stop := context.WithTimeout(ctx, maxWriteTime)
	defer stop()
	if *id = c.ids.begin(ctx); *id == nil {
		return response, interrupted(ctx.Err(), nil)
	}
	defer c.ids.end(*id)
	response, err = call(ctx, c.pool, c.pool.termsOf(ctx, writeCall), send, request)
	c.session.observe(response.GetToken())
	return response, err
}
