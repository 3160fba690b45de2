package sysfs

import (
	"strconv"

	"github.com/Mellanox/rdmamap"
)

// Counter is a counter of a port of an RDMA device, under the driver's name and in the driver's unit.
type Counter struct {
	Device, Port, Name string
	Value              uint64
}

// Counters reads the standard and the driver-specific counters of all ports. A device may have either kind, both or none.
func Counters() (all []Counter) {
	for _, device := range Devices() {
		for _, port := range rdmamap.GetPorts(device) {
			n, _ := strconv.Atoi(port)
			standard, _ := rdmamap.GetRdmaSysfsStats(device, n)
			specific, _ := rdmamap.GetRdmaSysfsHwStats(device, n)
			seen := map[string]bool{"lifespan": true} // skip lifespan, which is the driver's cache time and not a counter
			for _, c := range append(standard, specific...) {
				if !seen[c.Name] {
					seen[c.Name] = true
					all = append(all, Counter{device, port, c.Name, c.Value})
				}
			}
		}
	}
	return all
}

// ReceivedPackets returns how many packets all ports have received, and false if no port counts them.
func ReceivedPackets() (n uint64, counted bool) {
	for _, c := range Counters() {
		switch c.Name {
		case "port_rcv_packets", "rcvd_pkts", "rx_pkts": // the standard counter, Soft-RoCE's and EFA's
			n, counted = n+c.Value, true
		}
	}
	return n, counted
}
