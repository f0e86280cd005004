package holdfast

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"
)

var jsonContentType = ContentType("application/json")

// Decoded is an entry with its decoded value, which no other caller shares. Entry.Value has the JSON text.
type Decoded[T any] struct {
	Entry
	Value T
}

// GetJSON is [Client.Get] for a JSON value. It fails with [ErrDecode] if the value is not a T.
func GetJSON[T any](ctx context.Context, c *Client, key string, options ...ReadOption) (Decoded[T], error) {
	entry, err := c.Get(ctx, key, options...)
	return decode[T](key, entry, err)
}

// SetJSON is [Client.Set] for a value that is stored as JSON. It fails with [ErrInvalid] if the value has no JSON form.
func SetJSON[T any](ctx context.Context, c *Client, key string, value T, options ...SetOption) (version uint64, err error) {
	text, err := encode(key, value)
	if err != nil {
		return 0, err
	}
	return c.Set(ctx, key, text, append([]SetOption{jsonContentType}, options...)...)
}

// LoadJSON is [Client.Load] for a value that is stored as JSON. Each caller decodes that JSON, also the one whose
// function ran, so a miss and a hit give the same result. A value that has no JSON form fails the load with
// [ErrInvalid]. A cached value that is not a T gives [ErrDecode], and stays in the cache.
func LoadJSON[T any](
	ctx context.Context, c *Client, key string, load func(context.Context) (Loaded[T], error), options ...LoadOption,
) (Decoded[T], error) {
	if load == nil {
		return Decoded[T]{}, invalid("LoadJSON needs a load function")
	}
	loadText := func(ctx context.Context) (Loaded[[]byte], error) {
		loaded, err := load(ctx)
		text := Loaded[[]byte]{NotFound: loaded.NotFound, Options: loaded.Options}
		if err == nil && !loaded.NotFound {
			text.Value, err = encode(key, loaded.Value)
		}
		return text, err
	}
	entry, err := c.Load(ctx, key, loadText, append([]LoadOption{jsonContentType}, options...)...)
	return decode[T](key, entry, err)
}

func encode[T any](key string, value T) ([]byte, error) {
	// Through a pointer, encoding finds the same methods of T as decoding does.
	text, err := json.Marshal(&value)
	if err != nil {
		failure := invalid("cannot encode the %T for the key %q as JSON", value, key)
		failure.wrapped = err
		return nil, failure
	}
	return text, nil
}

func decode[T any](key string, entry Entry, err error) (Decoded[T], error) {
	if err != nil {
		return Decoded[T]{Entry: entry}, err
	}
	var value T
	if err := json.Unmarshal(entry.Value, &value); err != nil {
		return Decoded[T]{Entry: entry}, fmt.Errorf("%w of the key %q as %v: %w", ErrDecode, key, reflect.TypeFor[T](), err)
	}
	return Decoded[T]{entry, value}, nil
}
