package holdfast

// Carriers returns the carriers of the first node's shared and bulk streams. Each is "socket", "grpc" or "none".
func (c *Client) Carriers() [2]string {
	c.pool.mutex.Lock()
	defer c.pool.mutex.Unlock()
	names := [...]string{"none", "none"}
	conn := c.pool.nodes[0].conn
	for route := 0; conn != nil && route < len(names); route++ {
		if stream := conn.lanes[route].current.Load(); stream != nil {
			names[route] = "grpc"
			if _, ok := stream.carrier.(*socketCarrier); ok {
				names[route] = "socket"
			}
		}
	}
	return names
}
