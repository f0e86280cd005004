package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "holdfast/v1"
)

// Test for these with [errors.Is]. An error can match several, and also [context.Canceled] or
// [context.DeadlineExceeded].
var (
	// ErrNotFound means that the key has no value.
	ErrNotFound = errors.New("holdfast: not found")
	// ErrClosed means that the client was closed.
	ErrClosed = errors.New("holdfast: the client is closed")
	// ErrOutcomeUnknown means that a failed write may have been applied, or may still be. Other failed writes were not.
	ErrOutcomeUnknown = errors.New("holdfast: the outcome of the write is unknown")
	// ErrConflict means that the condition of [IfVersion] or [IfAbsent] did not hold.
	ErrConflict = errors.New("holdfast: version conflict")
	// ErrUnavailable means that no node could serve the call.
	ErrUnavailable = errors.New("holdfast: unavailable")
	// ErrOverloaded means that a node or a rate limit refused the call.
	ErrOverloaded = errors.New("holdfast: overloaded")
	// ErrUpstream means that the key has no value because its upstream, or an earlier load, failed.
	ErrUpstream = errors.New("holdfast: the upstream failed")
	// ErrCompacted means that the nodes no longer have the changes that a watch needs.
	ErrCompacted = errors.New("holdfast: the changes were compacted")
	// ErrInvalid means that an argument is invalid or too large.
	ErrInvalid = errors.New("holdfast: invalid argument")
	// ErrDecode means that a value is not the JSON of the requested type.
	ErrDecode = errors.New("holdfast: cannot decode the value")
	// ErrDenied means that the credentials are missing, wrong or insufficient.
	ErrDenied = errors.New("holdfast: access denied")
)

// Error describes a failed call.
type Error struct {
	Code codes.Code
	// Reason is the node's stable reason, such as NO_LEADER. It is empty if the error comes from gRPC or a proxy.
	Reason  string
	Message string
	// Metadata has the node's details, such as "field", "version" and "upstream".
	Metadata map[string]string
	// RetryAfter is the delay that the node asked for, or 0.
	RetryAfter time.Duration

	isOutcomeUnknown bool
	// cause is why the client stopped retrying: the context's error, or ErrClosed.
	cause error
	// wrapped is the error of a load function, or of encoding a value.
	wrapped error
}

func (e *Error) Error() string {
	text := fmt.Sprintf("holdfast: %s: %s", cmp.Or(e.Reason, e.Code.String()), e.Message)
	if e.wrapped != nil {
		text += ": " + e.wrapped.Error()
	}
	if e.cause != nil && e.cause.Error() != e.Message {
		text += fmt.Sprintf(" (%v)", e.cause)
	}
	if e.isOutcomeUnknown {
		text += "; the write may have been applied"
	}
	return text
}

// Is matches the package's error variables and those of package context.
func (e *Error) Is(target error) bool {
	switch target {
	case e.cause:
		return true
	case ErrOutcomeUnknown:
		return e.isOutcomeUnknown
	case ErrConflict:
		return e.Reason == "VERSION_CONFLICT"
	case ErrUnavailable:
		return e.Code == codes.Unavailable && !e.Is(ErrUpstream)
	case ErrOverloaded:
		return e.Reason == "OVERLOADED" || e.Reason == "RATE_LIMITED"
	case ErrUpstream:
		return e.Reason == "UPSTREAM_FAILED"
	case ErrCompacted:
		return e.Reason == "COMPACTED" || e.Reason == "TOO_SLOW"
	case ErrInvalid:
		return e.Code == codes.InvalidArgument || e.Reason == "TOO_LARGE"
	case ErrDenied:
		return e.Code == codes.Unauthenticated || e.Code == codes.PermissionDenied
	case context.DeadlineExceeded:
		return e.Code == codes.DeadlineExceeded
	}
	return false
}

// Unwrap returns the error of the load or the encoding that failed, or nil.
func (e *Error) Unwrap() error { return e.wrapped }

// GRPCStatus lets [status.Code] read the error's code.
func (e *Error) GRPCStatus() *status.Status {
	return status.New(e.Code, e.Message)
}

// isNodeFault reports whether a node that is in touch with the cluster would have served the call.
func (e *Error) isNodeFault() bool {
	switch e.Reason {
	case "NO_LEADER", "NO_QUORUM", "BEHIND", "NOT_READY":
		return true
	}
	return false
}

// isUnexplained reports whether a proxy may have broken the stream. The request itself may also be the cause.
func (e *Error) isUnexplained() bool {
	return e.Reason == "" && (e.Code == codes.Internal || e.Code == codes.Unknown || e.Code == codes.Canceled)
}

func (e *Error) isRetryable() bool {
	return e.Is(ErrUnavailable) || e.isUnexplained() || e.Is(ErrOverloaded) && e.RetryAfter > 0
}

func fromStatus(err error) *Error {
	s := status.Convert(err)
	e := &Error{Code: s.Code(), Message: s.Message()}
	for _, detail := range s.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.Domain == "holdfast" {
				e.Reason, e.Metadata = detail.Reason, detail.Metadata
			}
		case *errdetails.RetryInfo:
			e.RetryAfter = detail.RetryDelay.AsDuration()
		}
	}
	// gRPC reports a tag that is not UTF-8 as an internal error.
	if strings.HasPrefix(e.Message, "grpc: error while marshaling") {
		return invalid("%s", e.Message)
	}
	return e
}

func fromKeyError(e *pb.KeyError) *Error {
	failure := &Error{Code: codes.Code(e.Code), Reason: e.Reason, Message: e.Message, Metadata: map[string]string{}}
	maps.Copy(failure.Metadata, e.Metadata)
	if e.Upstream != "" {
		failure.Metadata["upstream"] = e.Upstream
	}
	failure.RetryAfter = e.RetryAfter.AsDuration()
	return failure
}

// reasonOf returns the node's reason for an error, or "".
func reasonOf(err error) string {
	if err == nil {
		return ""
	}
	var failure *Error
	if !errors.As(err, &failure) {
		return ""
	}
	return failure.Reason
}

// interrupted returns the error of a call that its context or Close ended. It keeps the last failure, if there is one.
func interrupted(cause error, last *Error) *Error {
	e := Error{Code: codes.Canceled, Message: cause.Error()}
	if cause == context.DeadlineExceeded {
		e.Code = codes.DeadlineExceeded
		if last != nil {
			e = *last
		}
	}
	e.cause = cause
	return &e
}

func invalid(format string, arguments ...any) *Error {
	return &Error{Code: codes.InvalidArgument, Message: fmt.Sprintf(format, arguments...)}
}
