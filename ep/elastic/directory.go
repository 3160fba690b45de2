package elastic

import (
	"bytes"
	"context"
	"errors"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

// directory locates the keys of a rank's replicas in its memory. Only a rank that copies from it reads them, which
// keeps the roster small.
type directory struct {
	key            transfer.Key
	size, checksum uint32
}

// publish makes the keys of some replicas readable. Earlier directories stay readable until unpublish.
func (s *store) publish(replicas []replica) (directory, error) {
	e := make(codec.Encoder, 0, len(s.published))
	e.U32(uint32(len(replicas)))
	for _, r := range replicas {
		e.U32(uint32(r.index))
		e.U8(uint8(len(r.keys)))
		for _, key := range r.keys {
			e.U64(key.ID)
			e.U64(key.Secret)
		}
	}
	if bytes.Equal(e, s.published) {
		return s.directory, nil
	}
	key, err := s.engine.Register(e, transfer.RegionOptions{ReadOnly: true})
	if err != nil {
		return directory{}, err
	}
	s.directories = append(s.directories, key)
	s.published, s.directory = e, directory{key, uint32(len(e)), verified.Sum(0, e)}
	return s.directory, nil
}

// unpublish withdraws all directories but the newest few.
func (s *store) unpublish(keep int) {
	for ; len(s.directories) > keep; s.directories = s.directories[1:] {
		key := s.directories[0]
		s.freeing.Go(func() {
			defer bug.Caught()
			_ = s.engine.Unregister(key)
		})
	}
}

// read returns the keys of each replica, by replica.index.
func (dir directory) read(ctx context.Context, peer *transfer.Peer) (map[int][]transfer.Key, error) {
	b := make([]byte, dir.size)
	options := verified.Options{Patience: holderPatience}
	if err := verified.Read(ctx, peer, []transfer.Request{{Key: dir.key, Local: b}}, dir.checksum, options); err != nil {
		return nil, err
	}
	return parseDirectory(b)
}

func parseDirectory(b []byte) (map[int][]transfer.Key, error) {
	d, all := codec.Decoder{Rest: b}, map[int][]transfer.Key{}
	for n := d.U32(); n > 0 && !d.Bad; n-- {
		index, keys := int(d.U32()), make([]transfer.Key, d.U8())
		for i := range keys {
			keys[i] = transfer.Key{ID: d.U64(), Secret: d.U64()}
		}
		all[index] = keys
	}
	if !d.Complete() {
		return nil, errors.New("its list of experts is malformed")
	}
	return all, nil
}
