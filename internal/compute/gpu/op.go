package gpu

// op identifies an operation of the C shim, which consists of one or a few driver calls. driver.c defines the arguments and results of
// each, and driver.h lists them in the same order.
type op int

const (
	opInit op = iota
	opVersion
	opCount
	opDescribe
	opName
	opPCI
	opUUID
	opCanAccess
	opPeerAtomics
	opPrimary
	opPrimaryActive
	opPointer
	opMapping
	opSyncMemops
	opAlloc
	opFree
	opAllocHost
	opPin
	opGranularity
	opCreate
	opImport
	opRelease
	opMap
	opUnmap
	opExport
	opDMABUF
	opIPCExport
	opIPCOpen
	opIPCClose
	opFlush
	opSynchronize
	opNewStream
	opCloseStream
	opMark
	opNewEvent
	opCloseEvent
	opRecord
	opWaitEvent
	opCopy
	opZero
	opModule
	opFunction
	opLaunch
)

// The bits that opDescribe returns.
const (
	canShare = 1 << iota
	canShareRDMA
	canRDMA
	canDMABUF
	unorderedWrites
	unorderedForPeers
	canFlush
	canUseHostPointers
)

// The kinds of memory that opPointer returns.
const (
	kindHost = iota
	kindPinned
	kindDevice
	kindManaged
	kindUnmapped
)

// result is what an op returns.
type result struct {
	code code
	call string // the function that failed
	v    [6]uint64
}
