package transfer

import (
	"encoding/binary"
	"errors"
)

// A listing is a sequence of regions, little endian:
//
//	0 key (16)  16 address (8)  24 size (8)  32 length of the name (1)  33 the name
const regionBytes = 33

func appendRegion(b []byte, r RegionInfo) []byte {
	for _, word := range []uint64{r.Key.ID, r.Key.Secret, r.Addr, r.Size} {
		b = binary.LittleEndian.AppendUint64(b, word)
	}
	return append(append(b, byte(len(r.Name))), r.Name...)
}

func parseListing(b []byte) ([]RegionInfo, error) {
	list := make([]RegionInfo, 0, len(b)/regionBytes)
	for word := binary.LittleEndian.Uint64; len(b) > 0; {
		if len(b) < regionBytes || len(b) < regionBytes+int(b[32]) {
			return nil, errors.New("the list of regions is truncated")
		}
		end := regionBytes + int(b[32])
		list = append(list, RegionInfo{string(b[regionBytes:end]), Key{ID: word(b), Secret: word(b[8:])}, word(b[16:]), word(b[24:])})
		b = b[end:]
	}
	return list, nil
}
