// CUDA's streams without a GPU: queues of operations, which a background thread completes in order.
#pragma once
#include <cuda_runtime_api.h>

#include <cstdlib>
#include <functional>
#include <memory>

// Does what it can without blocking, and returns whether it has finished. It is called until it has.
using Task = std::function<bool()>;

struct Operation;
using Handle = std::shared_ptr<Operation>;  // null stands for an operation that is complete

// Runs `task` when everything that is queued on the stream is complete.
void enqueue(cudaStream_t stream, Task task);

Handle last_operation(cudaStream_t stream);
bool is_complete(const Handle& operation);
void wait_for(const Handle& operation);
void wait_for_all_streams();

// Larger copies and messages are ordered and counted, but move no data: such tensors then take no real memory.
inline size_t size_limit(const char* variable) {
  const char* bytes = getenv(variable);
  return bytes ? atof(bytes) : 16 << 20;
}
inline size_t largest_copy() {
  static size_t limit = size_limit("SIMULATED_LARGEST_COPY");
  return limit;
}
inline size_t largest_message() {
  static size_t limit = size_limit("SIMULATED_LARGEST_MESSAGE");
  return limit;
}
