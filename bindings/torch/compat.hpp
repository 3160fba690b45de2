// What differs between the versions of torch that this adapter is compiled for.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>
#if __has_include(<torch/headeronly/version.h>)
#include <torch/headeronly/version.h>
#else
#include <torch/version.h>
#endif

#define SERRY_TORCH (TORCH_VERSION_MAJOR * 100 + TORCH_VERSION_MINOR)

// Functions that are virtual only from a version on.
#if SERRY_TORCH >= 210
#define SERRY_SINCE_2_10 override
#else
#define SERRY_SINCE_2_10
#endif

// Functions that torch has renamed. Its versions with both names forward one to the other.
#if SERRY_TORCH >= 216
#define SERRY_ALL_GATHER_SINGLE all_gather_single
#define SERRY_ALL_GATHER_SINGLE_COALESCED all_gather_single_coalesced
#define SERRY_GATHER_SINGLE gather_single
#define SERRY_REDUCE_SCATTER_SINGLE reduce_scatter_single
#define SERRY_REDUCE_SCATTER_SINGLE_COALESCED reduce_scatter_single_coalesced
#define SERRY_ALL_TO_ALL_SINGLE all_to_all_single
#else
#define SERRY_ALL_GATHER_SINGLE _allgather_base
#define SERRY_ALL_GATHER_SINGLE_COALESCED allgather_into_tensor_coalesced
#define SERRY_GATHER_SINGLE gather_into_tensor
#define SERRY_REDUCE_SCATTER_SINGLE _reduce_scatter_base
#define SERRY_REDUCE_SCATTER_SINGLE_COALESCED reduce_scatter_tensor_coalesced
#define SERRY_ALL_TO_ALL_SINGLE alltoall_base
#endif

// Whether a Python object's C++ part is destroyed without the GIL: a group that ends may wait for threads that want it.
#if PYBIND11_VERSION_HEX >= 0x03000000
#define SERRY_DESTROY_WITHOUT_GIL , py::release_gil_before_calling_cpp_dtor()
#else
#define SERRY_DESTROY_WITHOUT_GIL
#endif
