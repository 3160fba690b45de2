// Modules and kernels. A module's PTX only says which kernels it has. What runs is the translation of the PTX that build.sh has made.
#include "grid.h"
#include "memory.h"

struct CUmod_st {
  CUcontext context;
  std::string ptx;
  std::set<std::string> loaded; // like CUDA by default, the driver loads each kernel when it is first asked for
};

struct CUfunc_st {
  CUcontext context;
  const sim::Kernel* kernel;
};

namespace sim {

static auto& registered() {
  static auto& all = *new std::map<std::string, const Kernel*>;
  return all;
}

Kernel::Kernel(const char* name, size_t size, void (*run)(const void*), bool warps, bool waits)
    : name(name), size(size), run(run), warps(warps), waits(waits) {
  registered()[name] = this;
}

} // namespace sim

using namespace sim;

CUresult cuModuleLoadData(CUmodule* module, const void* image) {
  ENTER(kContextUnsafe);
  std::string ptx = static_cast<const char*>(image);
  size_t target = ptx.find(".target sm_");
  if (target == ptx.npos || atoi(&ptx[target + 11]) > setting("CAPABILITY", 90)) return CUDA_ERROR_INVALID_PTX;
  if (CUresult r = synchronise_locked(current())) return r;
  *module = new CUmod_st{current(), ptx};
  state.counts.allocations++;
  return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule module, const char* name) {
  ENTER(kContext);
  if (module->context != current()) return CUDA_ERROR_INVALID_HANDLE;
  auto k = registered().find(name);
  if (k == registered().end() || module->ptx.find(std::string(".entry ") + name + "(") == std::string::npos) return CUDA_ERROR_NOT_FOUND;
  if (module->loaded.insert(name).second)
    if (CUresult r = synchronise_locked(current())) return r;
  if (k->second->waits) start_gpu_thread();
  *function = new CUfunc_st{current(), k->second};
  return CUDA_SUCCESS;
}

CUresult cuLaunchKernel(CUfunction f, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x, unsigned block_y,
                        unsigned block_z, unsigned shared, CUstream stream, void** parameters, void** extra) {
  ENTER(kContext);
  if (!f || f->context != current()) return CUDA_ERROR_INVALID_HANDLE;
  if (!grid_x || grid_x >> 31 || !grid_y || grid_y >> 16 || !block_x || block_x > 1024) return CUDA_ERROR_INVALID_VALUE;
  if (grid_z != 1 || block_y != 1 || block_z != 1 || shared || extra || (f->kernel->warps && block_x % kWarp))
    return CUDA_ERROR_NOT_SUPPORTED;
  if (f->kernel->waits && (grid_y != 1 || !f->kernel->warps)) return CUDA_ERROR_NOT_SUPPORTED;
  std::shared_ptr<Grid> grid; // each launch of a graph copies this while it is null
  auto* first = static_cast<const char*>(parameters[0]);
  state.counts.launches++;
  if (!setting("KERNELS", 1)) return enqueue(stream, {{}, [] { return CUDA_SUCCESS; }});
  return enqueue(stream, {{}, [=, parameter = std::vector<char>(first, first + f->kernel->size)]() mutable {
                            if (!grid) grid = new_grid(*f->kernel, f->context->gpu, {grid_x, grid_y, 1}, block_x, parameter.data());
                            return run_grid(*grid);
                          }});
}
