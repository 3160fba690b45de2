package master

import (
	"context"
	"log/slog"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

func TestBadConfig(t *testing.T) {
	for _, cfg := range []Config{
		{Dir: "a", Etcd: "b"}, {Etcd: "redis://x"}, {ClientTTL: time.Millisecond}, {LeaseTime: -1}, {HighWatermark: 95}, {EvictionRatio: math.NaN()},
		{MaxObjects: math.MaxInt64}, {Quotas: map[string]int64{"t": -1}},
	} {
		_, err := Start(t.Context(), cfg)
		require.ErrorIs(t, err, protocol.ErrInvalid, "%+v", cfg)
	}
}

// No request may crash the master, or end its client's session.
func FuzzRequest(f *testing.F) {
	m, err := Start(context.Background(), Config{ClientTTL: time.Hour, Log: slog.New(slog.DiscardHandler)})
	require.NoError(f, err)
	defer m.Close()
	x := &connection{leader: m.leader.Load()}
	call := func(method protocol.Method, arguments []byte) protocol.Status {
		var e codec.Encoder
		var h protocol.Header
		if x.opened != nil {
			h.Session = x.opened.ID()
		}
		h.Encode(&e)
		return x.answer(method, append(e, arguments...))
	}
	var query, keys, begin codec.Encoder
	protocol.EncodeValue(&query, &protocol.Query{Tenant: "t", Key: "k", Pattern: "k", Drop: []string{"a"}})
	require.Equal(f, protocol.OK, call(protocol.Hello, query))
	keys.U32(1)
	keys.Text("k")
	begin = make(codec.Encoder, 16)
	(&protocol.PutOptions{Preferred: []string{"a"}, Avoid: []uint64{1}}).Encode(&begin)
	begin = append(append(begin, keys...), 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)
	for method := range protocol.NamePrompt + 2 {
		for _, arguments := range [][]byte{query, begin, keys, append([]byte{0}, keys...), append(make([]byte, 8), keys...), make([]byte, 12)} {
			f.Add(uint8(method), arguments)
		}
	}
	f.Fuzz(func(t *testing.T, method uint8, arguments []byte) {
		call(protocol.Method(method), arguments)
		require.Equal(t, protocol.OK, call(protocol.Heartbeat, make([]byte, 12)))
	})
}
