// The functions of libserry.so.0. The library is loaded with the first group, never at import: it brings the Go runtime, and a
// process that only imports serry may still fork.
#pragma once

#include "lanes.h"
#include "serry.h"
#include "serry_failures.h"
#include "serry_gpu.h"
#include "steps.h"

#include <string>

namespace serry {

#define SERRY_EACH_FUNCTION(f)                                                                                                  \
  f(run) f(start) f(wait) f(done) f(on_done) f(work_free) f(join) f(attached) f(invite) f(waiting) f(boundary) f(admit) f(leave) \
  f(group_new) f(close) f(abort) f(resume) f(group_info) f(mirror) f(next_event) f(alloc) f(free) f(status) f(set_interrupt)   \
  f(discard_messages) f(give_up) f(gpu_check) f(gpu_prepare) f(gpu_new_stream) f(gpu_on_exhaustion)                  \
  f(steps) f(step_forget) f(ep_free_rows) f(ep_set_stream) f(lanes)

struct Library {
#define SERRY_FUNCTION(name) decltype(&::serry_##name) name = nullptr;
  SERRY_EACH_FUNCTION(SERRY_FUNCTION)
#undef SERRY_FUNCTION
};

extern Library lib;

// load opens the library at path; later calls do nothing. It throws c10::Error if that is not our library.
void load(const std::string& path);

} // namespace serry
