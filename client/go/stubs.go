package holdfast

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

const tokenHeader = "holdfast-token-bin"

// Conn returns a connection for the generated stubs of package holdfast/v1, such as transactions and administration.
// Each call goes to the best node that responds. Unary calls are part of the session. Calls are not retried, have only
// the deadline of their context, and return gRPC's errors.
func (c *Client) Conn() grpc.ClientConnInterface {
	return stubConn{c}
}

type stubConn struct{ client *Client }

func (s stubConn) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	s.client.loads.flights.closeFor(request)
	conn, err := s.pick(ctx)
	if err != nil {
		return err
	}
	defer conn.users.Done()
	defer time.AfterFunc(stallTime, s.client.pool.probe).Stop()
	var header metadata.MD
	sent := s.client.session.token()
	ctx = metadata.AppendToOutgoingContext(ctx, tokenHeader, string(sent))
	if err = conn.Invoke(ctx, method, request, response, append(slices.Clip(options), grpc.Header(&header))...); err != nil {
		failure := fromStatus(err)
		s.client.pool.report(writeCall, conn, failure)
		s.client.session.forgetIfRefused(sent, failure)
	}
	for _, token := range header.Get(tokenHeader) {
		s.client.session.observe([]byte(token))
	}
	return err
}

func (s stubConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	conn, err := s.pick(ctx)
	if err != nil {
		return nil, err
	}
	s.client.pool.probe()
	stream, err := conn.NewStream(ctx, desc, method, options...)
	if err != nil {
		conn.users.Done()
		return nil, err
	}
	context.AfterFunc(stream.Context(), conn.users.Done)
	return stubStream{stream, s.client}, nil
}

// stubStream sees the writes that an Exchange stream carries.
type stubStream struct {
	grpc.ClientStream
	client *Client
}

func (s stubStream) SendMsg(message any) error {
	s.client.loads.flights.closeFor(message)
	return s.ClientStream.SendMsg(message)
}

func (s stubConn) pick(ctx context.Context) (*connection, error) {
	p := s.client.pool
	ctx, cancel := s.client.withTimeout(ctx)
	defer cancel()
	for {
		if cause := p.interruption(ctx); cause != nil {
			failure, _ := p.outage()
			return nil, interrupted(cause, failure)
		}
		conn, changed := p.pick(writeCall, nil, true)
		if conn != nil {
			return conn, nil
		}
		sleep(ctx, stallTime, changed)
	}
}
