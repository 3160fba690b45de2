// Package tcpproto speaks the TCP protocols of Mooncake's transfer engine, as initiator and as target: the handshake port, the
// data port in versions 1 and 2, and the JSON that describes an engine. They have no authentication and no checksums.
package tcpproto

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
)

// ErrProtocol means that a peer sent something that is not Mooncake's protocol.
var ErrProtocol = errors.New("the peer does not speak Mooncake's protocol")

// Segment describes an engine and its registered memory.
type Segment struct {
	Name      string   `json:"name"`
	Protocol  any      `json:"protocol"` // a name, or a list of names
	DataHost  string   `json:"tcp_data_host"`
	DataPort  uint16   `json:"tcp_data_port"`
	Version   int      `json:"tcp_proto_version"` // the data port's protocol version; 0 means 1
	Timestamp string   `json:"timestamp"`
	Buffers   []Buffer `json:"buffers"`
	Serry     bool     `json:"serry,omitempty"` // the handshake port also speaks serry's protocol
}

// Buffer is one registered range. Mooncake rejects a segment in which a buffer has a zero field.
type Buffer struct {
	Name   string `json:"name"`
	Addr   uint64 `json:"addr"`
	Length uint64 `json:"length"`
}

// DecodeSegment parses the JSON of a segment. It fails if the segment cannot be reached over TCP.
func DecodeSegment(text []byte) (Segment, error) {
	var s Segment
	if err := json.Unmarshal(text, &s); err != nil {
		return Segment{}, fmt.Errorf("%w: malformed segment: %w", ErrProtocol, err)
	}
	if s.DataPort == 0 {
		return Segment{}, fmt.Errorf("the peer offers the transport %.40q but not TCP; set MC_FORCE_TCP=1 there", fmt.Sprint(s.Protocol))
	}
	for _, b := range s.Buffers {
		if b.Addr+b.Length < b.Addr {
			return Segment{}, fmt.Errorf("%w: the buffer at %#x wraps around", ErrProtocol, b.Addr)
		}
	}
	return s, nil
}

// Location is the address of an engine's handshake port, as a metadata server stores it.
type Location struct {
	Host  string `json:"ip_or_host_name"`
	Port  uint16 `json:"rpc_port"`
	Serry string `json:"serry,omitempty"` // identifies the process, if the port also speaks serry's protocol
}

// DecodeLocation reads a location.
func DecodeLocation(text []byte) (Location, error) {
	var l Location
	if err := json.Unmarshal(text, &l); err != nil || l.Host == "" || l.Port == 0 {
		return Location{}, fmt.Errorf("%w: malformed location %.100q", ErrProtocol, text)
	}
	return l, nil
}

// Addr returns "host:port".
func (l Location) Addr() string {
	return net.JoinHostPort(strings.Trim(l.Host, "[]"), strconv.Itoa(int(l.Port)))
}

// Keys names the entries of one cluster in a metadata server.
type Keys struct{ Cluster string }

func (k Keys) prefix() string {
	if k.Cluster == "" {
		return "mooncake/"
	}
	return "mooncake/" + strings.TrimSuffix(k.Cluster, "/") + "/"
}

// Segment returns the key of an engine's Segment.
func (k Keys) Segment(name string) string {
	if strings.Contains(name, "/") {
		return k.prefix() + name
	}
	return k.prefix() + "ram/" + name
}

// Location returns the key of an engine's Location.
func (k Keys) Location(name string) string { return k.prefix() + "rpc_meta/" + name }
