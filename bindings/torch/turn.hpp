// Keeps a second thread out of a buffer. It would hold up the first one's step, for which the other ranks wait.
#pragma once

#include <stdexcept>
#include <thread>

namespace serry {

// Turn records which thread is in a call of a buffer. That thread may enter again, and threads may take turns between calls.
// It needs the GIL. It has the methods of a mutex for std::lock_guard, but throws where a mutex would wait.
class Turn {
 public:
  void lock() {
    const auto caller = std::this_thread::get_id();
    if (depth_ && owner_ != caller) [[unlikely]]
      throw std::runtime_error(
          "serry.ep: another thread is in a call of this buffer: hold a lock around each step, "
          "or give each thread its own buffer");
    owner_ = caller, depth_++;
  }

  void unlock() { depth_--; }

 private:
  std::thread::id owner_;
  int depth_ = 0;
};

} // namespace serry
