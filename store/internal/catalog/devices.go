package catalog

import (
	"slices"

	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// toDevices gives every stripe of an object the replicas on block devices that its put has asked for.
func (x *copier) toDevices(id ref) (result outcome) {
	c, o := x.c, x.c.objects.At(id)
	for n := range c.censuses(o) {
		for len(n.devices) < int(o.onDevices) {
			s := c.placer.chooseDisk(o, &n, diskFilter{newDevice: true})
			attempt := x.toDisk(id, &n, s)
			if attempt == blocked {
				return blocked
			}
			if attempt != started {
				result = max(result, attempt)
				break
			}
			n.devices = append(n.devices, s)
		}
	}
	return result
}

// admitToDevices refuses a put with device replicas if the pool has no block device, or too little space on them besides hard pins.
func (c *Catalog) admitToDevices(t *tenant, k *Key) protocol.Status {
	if slices.ContainsFunc(c.ledger.Absent(), func(s *ledger.Segment) bool { return s.Disk }) { // an absent disk may be a device
		return protocol.OK
	}
	status, room := protocol.NoDevice, uint64(0)
	for _, s := range c.Owners.disks {
		if s.Device {
			status, room = protocol.DevicesFull, room+s.Size-min(s.pinned, s.Size)
		}
	}
	if disk.Footprint(len(t.name)+len(k.Bytes), k.Size) > room {
		return status
	}
	return protocol.OK
}
