package host

// Ident identifies a process, and tells what it can share with others. Two processes are on the same host if their BootID is equal. If
// NetNS is equal too, they can reach each other over abstract unix sockets. If PidNS is equal too, a pid names the same process for both.
// The pair (PID, StartTime) is unique within one BootID and PidNS.
type Ident struct {
	BootID    string // the random id of the running kernel
	Hostname  string
	PID       int
	StartTime uint64 // when the process started, in clock ticks since boot
	NetNS     uint64 // NetNS, PidNS and IpcNS are the inode numbers of the namespaces
	PidNS     uint64
	IpcNS     uint64
}
