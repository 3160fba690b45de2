package mutate

// GPU lists mutations that omit a wait for a CUDA event, or let the host touch GPU memory. TestGPUMutations checks that the test named in
// Test detects each one on the simulated driver.
var GPU = []Mutation{
	{
		Name: "a rank arrives before its input is ready", Property: "P2", File: "collectives/gpuop.go",
		Test: "pg TestGPUCollectivesHaveTheBitsOfTheHost",
		Old:  "err := g.ready.Reached(); ready || err != nil {\n",
		New:  `err := g.ready.Reached(); ready || err != nil || broken.Is("a rank arrives before its input is ready") { ready = err == nil` + "\n",
	},
	{
		Name: "a sum is sent before its kernel has run", Property: "P2", File: "collectives/gpurun.go",
		Test: "pg TestGPUCollectivesHaveTheBitsOfTheHost",
		Old:  "return loaded || g.settled(r, l)",
		New:  `return loaded || broken.Is("a sum is sent before its kernel has run") || g.settled(r, l)`,
	},
	{
		Name: "an input is sent before it is staged", Property: "P2", File: "collectives/gpurun.go",
		Test: "pg TestGPUCollectivesHaveTheBitsOfTheHost",
		Old:  "l.gpu.running || g.settled(r, l)",
		New:  `l.gpu.running || broken.Is("an input is sent before it is staged") || g.settled(r, l)`,
	},
	{
		Name: "the host clears GPU memory", Property: "P5", File: "collectives/buffer.go",
		Test: "pg TestGPUOperationsAfterALoss",
		Old:  "if b.gpu != nil {\n\t\t\tb.gpu.Zero(p)",
		New:  `if b.gpu != nil && !broken.Is("the host clears GPU memory") { b.gpu.Zero(p)`,
	},
	{
		Name: "a message is copied before it is ready", Property: "P2", File: "pg/internal/p2p/lend.go",
		Test: "pg TestGPUMessages",
		Old:  "if reached, err := c.mark.ReachedWithin(lookEvery); err != nil {",
		New: `if broken.Is("a message is copied before it is ready") {
			return nil
		} else if reached, err := c.mark.ReachedWithin(lookEvery); err != nil {`,
	},
	{
		Name: "a message is received under the caller's work", Property: "P2", File: "pg/internal/p2p/fetch.go",
		Test: "pg TestGPUMessages",
		Old:  "if c.device != nil {",
		New:  `if c.device != nil && !broken.Is("a message is received under the caller's work") {`,
	},
	{
		Name: "tokens are offered before they are packed", Property: "P2", File: "ep/gpu.go",
		Test: "ep TestGPULayoutsAndTypes",
		Old:  "func (g *gpuRows) finish() error {\n",
		New:  `func (g *gpuRows) finish() error { if g.step.state == stateFree && g.staged.data != nil && broken.Is("tokens are offered before they are packed") { return nil }` + "\n",
	},
	{
		Name: "ep does not wait for the caller's stream", Property: "P2", File: "ep/gpu.go",
		Test: "ep TestGPULayoutsAndTypes",
		Old:  "\tif ctx.Done() != nil {\n",
		New:  `if broken.Is("ep does not wait for the caller's stream") { return nil }; if ctx.Done() != nil {` + "\n",
	},
	{
		Name: "released rows are reused at once", Property: "P4", File: "ep/memory.go",
		Test: "ep TestGPUReleasedRowsWaitForTheirStream",
		Old:  "case m.exposed:",
		New:  `case m.exposed && !broken.Is("released rows are reused at once"):`,
	},
	{
		Name: "the host reads expert ids on the GPU", Property: "P5", File: "ep/gpu.go",
		Test: "ep TestGPULayoutsAndTypes",
		Old:  "expertsOnGPU && in.Routing == nil",
		New:  `expertsOnGPU && in.Routing == nil && !broken.Is("the host reads expert ids on the GPU")`,
	},
	{
		Name: "a kernel reads its peers after the exchange", Property: "P2", File: "collectives/gpuexchange.go",
		Test: "ep TestGPULayoutsAndTypes",
		Old:  "\t\t\tr.copies.ticket = r.copies.exec.Ticket()\n",
		New:  `if !broken.Is("a kernel reads its peers after the exchange") { r.copies.ticket = r.copies.exec.Ticket() }` + "\n",
	},
	{
		Name: "a released step writes to its destination", Property: "P4", File: "ep/gpurows.go",
		Test: "ep TestGPUReleasedStepLeavesItsDestinationAlone",
		Old:  "if !g.queued {",
		New:  `if !g.queued || broken.Is("a released step writes to its destination") {`,
	},
	{
		Name: "a transfer completes before its copies", Property: "P2", File: "internal/compute/gpucopy/copier.go",
		Test: "internal/transport/rma TestGPUSmallBlocksShareRoundTrips",
		Old:  "\tl.Record(l.event)\n",
		New:  `if broken.Is("a transfer completes before its copies") { return l.Submit() }; l.Record(l.event)` + "\n",
	},
	{
		Name: "the host serves a region on a GPU", Property: "P5", File: "internal/transport/rma/stage.go",
		Test: "internal/transport/rma TestGPUMixedPost",
		Old:  "if op == device.Read {\n",
		New:  `if broken.Is("the host serves a region on a GPU") { p.gpu = nil }; if op == device.Read {` + "\n",
	},
	{
		Name: "a GPUDirect write is not flushed", Property: "P2", File: "internal/transport/rma/chain.go",
		Test: "internal/transport/rma TestGPUDirect",
		Old:  "g.Flush && s.op == device.Write",
		New:  `g.Flush && s.op == device.Write && !broken.Is("a GPUDirect write is not flushed")`,
	},
}
