#include "errors.hpp"

#include <c10/util/StringUtil.h>

#include <dlfcn.h>

namespace serry {

Library lib;
thread_local std::exception_ptr interruption;
thread_local bool handling = false;

void load(const std::string& path) {
  static std::mutex once;
  const std::lock_guard lock(once);
  if (lib.run) return;
  void* so = dlopen(path.c_str(), RTLD_NOW | RTLD_LOCAL); // for good: a Go runtime cannot be unloaded
  TORCH_CHECK(so, "serry: cannot load the native library: ", dlerror());
  const auto find = [&](const char* name) {
    void* f = dlsym(so, name);
    TORCH_CHECK(f, "serry: ", path, " does not export ", name, ": the library and the torch adapter are from different versions. Reinstall serry");
    return f;
  };
  const auto abi = reinterpret_cast<decltype(&serry_abi)>(find("serry_abi"))();
  TORCH_CHECK(abi == SERRY_ABI, "serry: ", path, " has ABI version ", abi, ", but the torch adapter needs ", SERRY_ABI, ". Reinstall serry");
  Library all;
#define SERRY_FIND(name) all.name = reinterpret_cast<decltype(all.name)>(find("serry_" #name));
  SERRY_EACH_FUNCTION(SERRY_FIND)
#undef SERRY_FIND
  lib = all;
}

namespace {

// explanation says why a group stays failed, and what the program can do.
std::string explanation(const Stopping& stopping) {
  if (!stopping.stops()) return "";
  const char* why = "a DeviceMesh uses it and on_failure is not set";
  if (stopping.sharded) why = "a DeviceMesh uses it for shards";
  if (stopping.choice == Choice::Stop) why = "on_failure is \"stop\"";
  return c10::str(". The group stays failed, because ", why,
                  ". A sharded model has lost a shard: restart the job, or call serry.shrink() and build the model again, and load a ",
                  "checkpoint. Only if all state is replicated may the survivors go on with serry.resume(group)");
}

} // namespace

std::exception_ptr stopped(const serry_error& e, const Failures& failures) {
  return std::make_exception_ptr(Lost(e, e.text + failures.numbering.legend() + explanation(failures.stopping)));
}

std::exception_ptr exception(const serry_error& reported, Failures* failures) {
  serry_error e = reported;
  std::string text = e.text;
  if (failures) {
    failures->numbering.to_torch(e);
    text += failures->numbering.legend();
    if (e.code == SERRY_ERR_RANK_LOST && e.op) failures->stopping.record(e), text += explanation(failures->stopping);
    const std::lock_guard lock(failures->mutex);
    failures->last = std::make_shared<const serry_error>(e);
  }
  const c10::SourceLocation here{__func__, __FILE__, __LINE__};
  switch (e.code) {
    case SERRY_ERR_INTERRUPTED:
      if (failures && e.op && e.op < SERRY_OP_SEND) ++failures->interrupts;
      if (interruption) return std::exchange(interruption, nullptr);
      break;
    case SERRY_ERR_ARGUMENT:
    case SERRY_ERR_UNSUPPORTED: return std::make_exception_ptr(c10::Error(here, text));
    case SERRY_ERR_STORE: return std::make_exception_ptr(c10::DistStoreError(here, text));
    case SERRY_ERR_RANK_LOST:
    case SERRY_ERR_SOURCE_LOST:
    case SERRY_ERR_EVICTED: return std::make_exception_ptr(Lost(e, text));
    default: break;
  }
  return std::make_exception_ptr(c10::DistBackendError(here, text));
}

} // namespace serry
