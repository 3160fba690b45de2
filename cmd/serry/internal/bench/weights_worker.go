package bench

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/serry-project/serry/internal/weights"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

// weights is a process of serry bench weights: the trainer if it is rank 0, or else a worker. It prints "ready ADDRESS", and then
// answers each order with "done".
//
//	train PERCENT        changes this percentage of the elements
//	publish VERSION
//	update VERSION PEER  starts to fetch the version, prints "begun", waits for it, and switches to it
//	sum                  adds the checksum of the weights to its answer
func (r *rank) weights() error {
	data, err := touchedMemory(r.Bytes, false)
	if err != nil {
		return err
	}
	e, err := transfer.Open(r.ctx, transfer.Config{Listen: []string{r.Listen}, Links: "tcp"})
	if err != nil {
		return err
	}
	defer e.Close()
	shape := []int{r.Bytes / 2}
	cfg, list := weights.Config{Engine: e}, []rollout.Slice{{Name: "w", Type: "bfloat16", ElementBytes: 2, Shape: shape, Box: rollout.NewBox(nil, shape)}}
	var trainer *weights.Publisher
	var worker *weights.Receiver
	if r.Rank == 0 {
		trainer, err = weights.NewPublisher(cfg, list, 0, 1, "")
	} else {
		worker, err = weights.NewReceiver(cfg, list, [][]byte{data})
	}
	if err != nil {
		return err
	}
	r.say("ready %s", e.Addr())
	random := rand.NewChaCha8([32]byte{})
	for line := range r.told {
		var order, peer string
		var n uint64
		var sum uint32
		_, _ = fmt.Sscan(line, &order, &n, &peer)
		switch {
		case order == "train" && n == 100:
			_, _ = random.Read(data)
		case order == "train":
			for i := 0; i < len(data); i += 2 {
				if random.Uint64()%100 < n {
					data[i]++
				}
			}
		case order == "publish":
			err = cmp.Or(trainer.Write(0, data), trainer.Publish(r.ctx, n))
		case order == "update":
			worker.AddPeers([]string{peer})
			_, err = worker.Fetch(r.ctx, n, time.Hour)
			r.say("begun")
			err = cmp.Or(err, worker.Wait(r.ctx), worker.Switch(worker.Status().Vote, nil))
		case order == "sum":
			sum = verified.Sum(0, data)
		}
		if err != nil {
			return err
		}
		r.say("done %d", sum)
	}
	return nil
}
