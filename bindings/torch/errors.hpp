// What the library answers, as the exceptions that torch knows.
#pragma once

#include "attendance.hpp"
#include "forgiven.hpp"
#include "library.hpp"
#include "numbering.hpp"
#include "stopping.hpp"

#include <c10/util/Exception.h>

#include <atomic>
#include <exception>
#include <memory>
#include <mutex>
#include <utility>

namespace serry {

// A Lost is what Python sees as serry.RankLost (or SourceLost, Evicted), a DistBackendError that knows who and when.
struct Lost : c10::DistBackendError {
  Lost(const serry_error& e, std::string text)
      : DistBackendError({__func__, __FILE__, __LINE__}, std::move(text)), error(std::make_shared<const serry_error>(e)) {}
  std::shared_ptr<const serry_error> error;
};

// Failures keeps a group's last error for those who got it as a plain exception.
struct Failures {
  std::mutex mutex;
  std::shared_ptr<const serry_error> last;
  Numbering numbering; // of the group; errors are translated to torch's ranks
  Stopping stopping;
  Forgiven forgiven;
  Attendance attendance;
  std::atomic<int> interrupts = 0; // of synchronous collectives

  // need returns what an operation requires, if the library would complete it without a shard.
  std::optional<Attendance::Need> need(int op, int ranks, int rank) const {
    if (C10_LIKELY(!stopping.sharded) || !stopping.continues || op >= SERRY_OP_SEND) return std::nullopt;
    return attendance.need(ranks, numbering.to_library(rank), op);
  }
};

// exception is what e means. failures may be null.
std::exception_ptr exception(const serry_error& e, Failures* failures);

// stopped is the exception of a group that stays failed after the loss e, which is in torch's numbering.
std::exception_ptr stopped(const serry_error& e, const Failures& failures);

// interruption holds the Python exception that a signal handler raised while this thread waited (module.cpp).
extern thread_local std::exception_ptr interruption;

// interrupted has Python's signal handlers run, and says whether one has raised. For who waits.
int interrupted() noexcept;

// raised throws it, also if what was waited for has come meanwhile.
inline void raised() {
  if (C10_UNLIKELY(interruption != nullptr)) std::rethrow_exception(std::exchange(interruption, nullptr));
}

// check throws what e means unless code is SERRY_OK.
inline void check(int code, const serry_error& e, Failures* failures = nullptr) {
  if (C10_UNLIKELY(code != SERRY_OK)) std::rethrow_exception(exception(e, failures));
  raised();
}

// handling says that this thread runs a signal handler inside of a call that waits. Another call that waits would do so for ever.
extern thread_local bool handling;

// may_wait refuses a call in a signal handler.
inline void may_wait() {
  TORCH_CHECK(!handling, "serry: cannot make a blocking call from a signal handler that has interrupted another serry call. ",
              "Set a flag in the handler, and make the call after the handler has returned");
}

} // namespace serry
