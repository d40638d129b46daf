#include "streams.h"

#include <unistd.h>

#include <atomic>
#include <deque>
#include <map>
#include <mutex>
#include <thread>

struct Operation {
  Task task;
  std::atomic<bool> is_complete{false};
};

namespace {

constexpr int POLL_MICROSECONDS = 1000;

// Never destroyed: the background thread still runs while the process exits
auto& mutex = *new std::mutex;
auto& queues = *new std::map<cudaStream_t, std::deque<Handle>>;

// The caller holds the mutex.
void advance(std::deque<Handle>& queue) {
  while (!queue.empty() && queue.front()->task()) {
    queue.front()->task = nullptr;  // it may refer to a chain of earlier operations
    queue.front()->is_complete = true;
    queue.pop_front();
  }
}

void advance_forever() {
  while (true) {
    usleep(POLL_MICROSECONDS);
    std::lock_guard lock(mutex);
    for (auto& [stream, queue] : queues) advance(queue);
  }
}

}  // namespace

void enqueue(cudaStream_t stream, Task task) {
  static std::once_flag started;
  std::call_once(started, [] { std::thread(advance_forever).detach(); });
  auto operation = std::make_shared<Operation>();
  operation->task = std::move(task);
  std::lock_guard lock(mutex);
  queues[stream].push_back(operation);
  advance(queues[stream]);
}

Handle last_operation(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return queues[stream].empty() ? nullptr : queues[stream].back();
}

bool is_complete(const Handle& operation) { return !operation || operation->is_complete; }

void wait_for(const Handle& operation) {
  while (!is_complete(operation)) usleep(POLL_MICROSECONDS / 4);
}

void wait_for_all_streams() {
  std::unique_lock lock(mutex);
  auto queued = queues;
  lock.unlock();
  for (auto& [stream, queue] : queued)
    if (!queue.empty()) wait_for(queue.back());
}
