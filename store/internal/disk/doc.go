// Package disk is the SSD tier: a directory or a block device that keeps pieces across restarts and crashes.
//
// # Format, version 1
//
// A volume is three files. Anything else in the directory is left alone. Numbers are little-endian, and checksums are CRC32C.
//
// serry.volume has the identity twice, at offsets 0 and 4096. The valid copy with the higher generation counts, and Open repairs the
// other. Later versions keep the places of the checksum, the magic and the version.
//
//	0    u32       checksum of bytes 4 to 511
//	4    [12]byte  "serry volume"
//	16   u32       version
//	20   u64       generation; in a pool, the last revision of the master's state that the volume was told
//	28   [16]byte  ID of the volume
//	44   [16]byte  ID of the pool, or zeros
//
// serry.data has only the bytes of pieces, in pages of 4096 bytes. Nothing in it is ever parsed.
//
// serry.index is an array of 512-byte slots. A free slot is all zeros. The record of a piece takes one or more slots, in any order:
//
//	0    u32       checksum of the volume's ID, the slot's number as u64, and bytes 4 to 511
//	4    u64       serial number of the record, which its slots have in common
//	12   u16       number of this part, from 0
//	14   u16       number of parts
//	16   [496]byte part of the record, padded with zeros
//
// A record is:
//
//	u64 version, u32 index of the stripe, u64 size of the object, u64 size of a stripe, u64 group
//	u8 replicas, u8 pin (0 none, 1 soft, 2 hard), u32 seconds of the pin
//	u16 length of the tenant, u16 length of the key, u16 number of extents
//	the tenant, the key
//	for each extent, a u64: its first page << 16 | its number of pages
//	for each block of 64 KiB, a u32: the checksum of the piece from its start to the end of the block
//
// # On a device, version 1
//
// Package raw describes the first 128 KiB. The three files are ranges of the device, whose size at its formatting is S:
//
//	128 KiB    serry.volume
//	1 MiB      serry.index, with room for I = (S - 2 MiB) / 9 bytes, rounded down to 64 KiB; its length is in the label
//	1 MiB + I  serry.data
//	S - 1 MiB  nothing
//
// In a record, the upper four bits of the replicas are the number of replicas on devices.
//
// # Order of writes
//
// Put syncs the data before it writes the record, and a record counts only if all its slots are valid, so a crash leaves a piece whole or
// absent. A deletion overwrites the slots with zeros, and their pages are reused only after that is synced. No entry says that a piece is
// deleted, so no damage can undo a deletion. Open erases every slot that it does not accept, so a sector that becomes readable again
// brings nothing back.
//
// # Damage and lack of space
//
//   - If a sector of the data is damaged, the read fails its checksum, and another copy is used if there is one.
//   - If a sector of the index is damaged, only the pieces whose records were in it are lost.
//   - A damaged identity is repaired from the other copy. If both are damaged, the disk starts empty.
//   - On a full file system, new pieces are refused. Removals still work, and their space is reused.
//   - Keys never become file names.
package disk
