// Package raw opens storage that has no file system, and that other hosts may see too: a block device such as an NVMe-oF namespace, a DAX
// device, or a plain file in place of either. It labels the device, and allows only one owner at a time.
//
// # Format, version 1
//
// Numbers are little-endian, and checksums are CRC32C.
//
//	0        the label
//	4096     its second copy; the first counts if it is valid, and is written first
//	64 KiB   the owner's record
//	128 KiB  the rest, which for a volume package disk describes; memory begins at 2 MiB, and none of it is kept
//
// The label is below. Later versions keep the places of the checksum, the magic and the version.
//
//	0    u32       checksum of bytes 4 to 511
//	4    [12]byte  "serry device"
//	16   u32       version
//	20   u32       1 for a volume, 2 for memory
//	24   u64       size of the device when it was formatted
//	32   u64       length of a volume's index
//
// The owner's record is all zeros while there is no owner. Its texts are padded with zeros.
//
//	0    u32       checksum of bytes 4 to 511
//	4    [16]byte  random token of this ownership
//	20   u64       heartbeat, which the owner increments every second
//	28   u32       process ID
//	32   [64]byte  host name
//	96   [64]byte  machine ID
//	160  [64]byte  boot ID
//	224  [64]byte  name of the kernel's lock that the owner holds
//
// # One owner
//
// Within a host, a lock of the kernel refuses a second owner. Between hosts, the record does. An owner whose heartbeat has ended may be dead,
// or only stopped or cut off with writes under way, which nothing could fence. So another host replaces it only when told to.
package raw
