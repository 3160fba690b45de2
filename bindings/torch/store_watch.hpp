// Ranks leave a world together. One that initializes again at once would reach torch's old store just before rank 0 closes it, and then
// fail or hang. So destroy_process_group waits for that store's end.
#pragma once

#include <dirent.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>

#include <cstdlib>
#include <vector>

namespace serry {

// await_store_end watches this process's connections to a port. It gives up soon, because rank 0 may go on, or may keep the store.
//
// A request through torch's client would log a long warning, and a new connection would make the server look up a name.
inline void await_store_end(int port) {
  constexpr int limit_milliseconds = 250;
  DIR* const descriptors = opendir("/proc/self/fd");
  if (!descriptors) return;
  std::vector<pollfd> connections;
  while (const dirent* entry = readdir(descriptors)) {
    const int fd = std::atoi(entry->d_name);
    sockaddr_in6 peer{}; // sockaddr_in has its port in the same place
    socklen_t size = sizeof peer;
    if (getpeername(fd, reinterpret_cast<sockaddr*>(&peer), &size)) continue;
    const bool is_ip = peer.sin6_family == AF_INET || peer.sin6_family == AF_INET6;
    if (is_ip && ntohs(peer.sin6_port) == port) connections.push_back({fd, POLLRDHUP, 0});
  }
  closedir(descriptors);
  if (!connections.empty()) poll(connections.data(), connections.size(), limit_milliseconds);
}

} // namespace serry
