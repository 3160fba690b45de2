// Package rails decides which RDMA ports a process uses, and pairs them with those of a peer.
package rails
