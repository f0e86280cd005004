package holdfast

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

const (
	upgradeProtocol = "holdfast-exchange"
	// maxHeadBytes limits the response to the request for an upgrade.
	maxHeadBytes = 64 << 10
)

// carrier transports the messages of one Exchange stream, until the context that opened it ends. One goroutine may send
// while another receives.
type carrier interface {
	// send takes whole frames. After a failure, receive reports the cause.
	send(frames []byte)
	receive() (*pb.ExchangeResponse, error)
	// meter returns the meter of the socket that brings the messages.
	meter() *meter
}

// socketCarrier is an upgraded HTTP/1.1 connection.
type socketCarrier struct {
	socket net.Conn
	reader *bufio.Reader
	heard  meter
}

func openSocket(ctx context.Context, conn *connection, config *Config) (carrier, error) {
	// If the name has several addresses, this one has passed the health check.
	address := cmp.Or(conn.resolved.Load(), &conn.node.address)
	c := &socketCarrier{}
	socket, err := conn.openMetered(ctx, *address, &c.heard)
	if err != nil {
		return nil, err
	}
	if config.TLS != nil {
		settings := config.TLS.Clone()
		host, _, _ := net.SplitHostPort(conn.node.address)
		settings.ServerName, settings.NextProtos = cmp.Or(settings.ServerName, host), []string{"http/1.1"}
		socket = tls.Client(socket, settings)
	}
	context.AfterFunc(ctx, func() { socket.Close() })

	request, err := upgradeRequest(conn.node.address, config)
	if err == nil {
		err = request.Write(socket)
	}
	if err != nil {
		return nil, err
	}
	limited := &io.LimitedReader{R: socket, N: maxHeadBytes}
	c.socket, c.reader = socket, bufio.NewReaderSize(limited, readBufferBytes)
	response, err := http.ReadResponse(c.reader, request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusSwitchingProtocols || !strings.EqualFold(response.Header.Get("Upgrade"), upgradeProtocol) {
		return nil, fmt.Errorf("the upgrade got the response %.100q", response.Status)
	}
	limited.N = math.MaxInt64
	return c, nil
}

func upgradeRequest(address string, config *Config) (*http.Request, error) {
	request, err := http.NewRequest(http.MethodGet, "/v1/exchange", nil)
	if err != nil {
		return nil, err
	}
	// A proxy must route this request like those of gRPC, whose authority is the ServerName.
	if request.Host = address; config.TLS != nil {
		request.Host = cmp.Or(config.TLS.ServerName, address)
	}
	request.Header = http.Header{"Connection": {"upgrade"}, "Upgrade": {upgradeProtocol}, "User-Agent": {userAgent}}
	if config.AuthToken != "" {
		request.Header.Set("Authorization", "Bearer "+config.AuthToken)
	}
	return request, nil
}

func (c *socketCarrier) send(frames []byte)                     { c.socket.Write(frames) }
func (c *socketCarrier) receive() (*pb.ExchangeResponse, error) { return readFrame(c.reader) }
func (c *socketCarrier) meter() *meter                          { return &c.heard }

func (c *socketCarrier) setReadDeadline(t time.Time) { c.socket.SetReadDeadline(t) }

// grpcCarrier is a call of the gRPC method.
type grpcCarrier struct {
	stream pb.CacheService_ExchangeClient
	heard  *meter
}

func openGRPC(ctx context.Context, conn *connection, _ *Config) (carrier, error) {
	stream, err := pb.NewCacheServiceClient(conn).Exchange(ctx)
	return grpcCarrier{stream, &conn.heard}, err
}

func (c grpcCarrier) send(frames []byte) {
	for len(frames) > 0 {
		end := prefixBytes + binary.BigEndian.Uint32(frames[1:])
		// Interceptors expect a message of the method's type.
		message := &pb.ExchangeRequest{}
		if proto.Unmarshal(frames[prefixBytes:end], message) != nil || c.stream.Send(message) != nil {
			return
		}
		frames = frames[end:]
	}
}

func (c grpcCarrier) receive() (*pb.ExchangeResponse, error) {
	message, err := c.stream.Recv()
	if err != nil && status.Code(err) != codes.Unavailable {
		// Even the status OK may be a proxy's, so it does not show that the node had begun no call.
		return nil, &streamRefusal{err.Error()}
	}
	return message, err
}

func (c grpcCarrier) meter() *meter { return c.heard }
