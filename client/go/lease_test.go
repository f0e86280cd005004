package holdfast_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"holdfast"
	pb "holdfast/v1"
)

func TestRefusedResultRemovesTheOldValue(t *testing.T) {
	for name, test := range map[string]struct {
		tag string
		// refusal is the reason with which every completion fails, or "".
		refusal, wantReported string
		isRemoved             bool
	}{
		"tag that is not UTF-8":       {"\xff", "", "INVALID_FIELD", true},
		"removal that is refused too": {"tag", "DISK_FULL", "DISK_FULL", false},
		"no permission":               {"tag", "PERMISSION_DENIED", "", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var reported atomic.Value
			refuse := func(
				ctx context.Context, method string, request, response any, conn *grpc.ClientConn, send grpc.UnaryInvoker, options ...grpc.CallOption,
			) error {
				if completion, ok := request.(*pb.CompleteLeaseRequest); ok {
					if reported.Store(completion.UnstorableReason); test.refusal != "" {
						code := map[string]codes.Code{"DISK_FULL": codes.ResourceExhausted, "PERMISSION_DENIED": codes.PermissionDenied}
						refusal, _ := status.New(code[test.refusal], "refused").WithDetails(&errdetails.ErrorInfo{Domain: "holdfast", Reason: test.refusal})
						return refusal.Err()
					}
				}
				return send(ctx, method, request, response, conn, options...)
			}
			client := connect(t, holdfast.Config{DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(refuse), lastingLeases}})
			setStale(t, client, t.Name(), "old")
			entry, err := client.GetOrLoad(t.Context(), t.Name(), constant("new"), holdfast.Tags(test.tag), holdfast.Foreground())
			check(t, err)
			equal(t, string(entry.Value), "new")
			equal(t, entry.Version, 0)
			equal(t, reported.Load(), any(test.wantReported))
			equal(t, errors.Is(second(client.Get(t.Context(), t.Name())), holdfast.ErrNotFound), test.isRemoved)
		})
	}
}
