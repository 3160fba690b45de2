package protocol

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/info"
)

func FuzzMessage(f *testing.F) {
	piece := Piece{PieceID: PieceID{7, 1}, Shape: Shape{100, 60}, Tenant: []byte("t"), Key: []byte("k"), Replicas: 1, Pin: info.NoPin}
	for op := range Faulty + 1 {
		var e codec.Encoder
		(&Message{Op: op, Piece: piece, Sources: []Location{{Segment: 1}}, Mount: MountInfo{Name: "n"}}).Encode(&e)
		f.Add([]byte(e))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var m, again Message
		d := codec.Decoder{Rest: b}
		m.Decode(&d)
		if d.Bad {
			return
		}
		var e codec.Encoder
		m.Encode(&e)
		again.Decode(&codec.Decoder{Rest: e})
		require.Equal(t, m, again)
		if m.Op == Add {
			require.Positive(t, m.Piece.Bytes())
		}
	})
}

func FuzzLayout(f *testing.F) {
	var e codec.Encoder
	(&Layout{Version: 1, Shape: Shape{100, 60}, Locations: []Location{{}, {}, {Index: 1}}}).Encode(&e)
	f.Add([]byte(e))
	f.Fuzz(func(t *testing.T, b []byte) {
		var l Layout
		d := codec.Decoder{Rest: b}
		l.Decode(&d, nil)
		if !d.Bad {
			require.Zero(t, l.Locations[0].Index)
			require.EqualValues(t, l.Stripes()-1, l.Locations[len(l.Locations)-1].Index)
		}
	})
}

func TestStatusesSurviveTheirErrors(t *testing.T) {
	for s := NotFound; s <= Stale; s++ {
		require.Equal(t, s, StatusOf(&RemoteError{Status: s}))
	}
}

func FuzzRangeChecks(f *testing.F) {
	var e codec.Encoder
	EncodeRangeChecks(&e, ID{1}, []RangeCheck{{Length: 10, Ranges: []Range{{0, 1}, {9, 1}}}})
	f.Add([]byte(e))
	f.Fuzz(func(t *testing.T, b []byte) {
		d := codec.Decoder{Rest: b}
		segment, checks := DecodeRangeChecks(&d)
		if !d.Complete() {
			return
		}
		var again codec.Encoder
		EncodeRangeChecks(&again, segment, checks)
		require.Equal(t, b, []byte(again))
		for _, c := range checks {
			for _, r := range c.Ranges {
				require.Less(t, r.Offset, r.Offset+r.Length)
				require.LessOrEqual(t, r.Offset+r.Length, c.Length)
			}
		}
	})
}

func TestLeadsUnder(t *testing.T) {
	client := Channel(keyfile.Secret{}, nil)
	info := WithLease(client, 7).Info
	leads := func(info []byte, lease int64) bool { return LeadsUnder(&peernet.Stream{Info: info}, lease) }
	require.True(t, leads(info, 7))
	require.False(t, leads(info, 8))
	require.False(t, leads(WithLease(client, 0).Info, 7), "a master without etcd")
	for n := len(client.Info); n < len(info); n++ {
		require.False(t, leads(info[:n], 7), "cut after %d bytes", n)
	}
	require.True(t, leads(append(info, 1, 2), 7), "a later release")
	require.True(t, leads([]byte{Version, byte(MinorPrompts)}, 7), "an older release")
}
