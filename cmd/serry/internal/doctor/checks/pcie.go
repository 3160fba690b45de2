package checks

import (
	"fmt"
	"strings"
)

// PCIe holds the facts about the paths between the GPUs and the RDMA ports. There are none on a host that lacks either.
type PCIe struct {
	Level       string   // SERRY_RDMA_GDR_LEVEL
	FarGPUs     []string // the GPUs that have no RDMA port within the distance Level
	Grace       bool     // the CPUs are NVIDIA Grace
	Translated  bool     // an IOMMU translates the DMA of a GPU or a port
	Redirecting []string // switch ports on which ACS redirects traffic
	ACSUnknown  bool
}

func pcie(r RDMA) (all []Finding) {
	p := r.PCIe
	if r.GPUs == 0 || len(r.Ports) == 0 {
		return nil
	}
	if len(p.FarGPUs) > 0 {
		all = append(all, Finding{"gpu distance", Warning,
			fmt.Sprintf("GPU %s: no RDMA port is within %s, so data is staged through host memory", strings.Join(p.FarGPUs, ", "), strings.ToUpper(p.Level)),
			"see serry topo; if GPUDirect RDMA works further on this host, as in some virtual machines, raise SERRY_RDMA_GDR_LEVEL"})
	}
	switch {
	case len(p.Redirecting) > 0:
		all = append(all, Finding{"acs", Warning,
			"ACS sends traffic between GPUs and NICs through the CPU, which is slow or fails, at " + strings.Join(p.Redirecting, ", "),
			"on bare metal, turn ACS off in the firmware, or run setpci -s PORT ECAP_ACS+0x6.w=0000 for each; a virtual machine needs ACS, and ATS on its NICs"})
	case p.ACSUnknown:
		all = append(all, Finding{"acs", Note, "cannot read whether the PCIe switches redirect traffic between GPUs and NICs", "run serry doctor as root once; a virtual machine may not show that"})
	default:
		all = append(all, Finding{"acs", OK, "no PCIe switch redirects traffic between GPUs and NICs", ""})
	}
	if p.Translated && p.Grace { // before Linux 6.11, CUDA fails there if the SMMU is bypassed
		return append(all, Finding{"iommu", OK, "the SMMU translates the addresses of GPUs and NICs, as it should on Grace", ""})
	}
	if p.Translated {
		return append(all, Finding{"iommu", Warning, "an IOMMU translates the addresses of GPUs or NICs, with which GPUDirect RDMA is slow or fails",
			"boot with iommu=pt, or turn the IOMMU off"})
	}
	return append(all, Finding{"iommu", OK, "no IOMMU translates the addresses of GPUs and NICs", ""})
}
