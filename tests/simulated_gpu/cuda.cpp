// The part of CUDA's runtime and driver that PyTorch calls. Device memory is main memory, and kernels are only counted.
#include <sys/mman.h>

#include <atomic>
#include <climits>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <set>
#include <utility>

#include "streams.h"

// For each stream, the number of its last kernel that is known to be complete at some point
using Clock = std::map<cudaStream_t, int>;

struct CUevent_st {
  Clock clock;
  Handle operation;
  long long_kernels = 0;  // that were launched before it was recorded
};

namespace {

constexpr size_t DEVICE_MEMORY = 80ul << 30;
constexpr int POLLS = 3;  // queries of an event, with no launch between them, that show a host which waits for it

thread_local int current_device = 0;
thread_local bool has_context = false;
std::atomic<long> long_kernels;
thread_local bool is_gpu_behind = false;  // this thread has launched a long kernel, and has not waited for it
auto& mutex = *new std::recursive_mutex;  // of the allocations, the clocks, and what events have recorded
auto& allocations = *new std::map<void*, size_t>;
auto& pinned = *new std::set<const void*>;
auto& stream_clocks = *new std::map<cudaStream_t, Clock>;
auto& host_clock = *new Clock;

Clock& clock_of(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return stream_clocks[stream];
}

void follow(Clock& waiter, const Clock& awaited) {
  std::lock_guard lock(mutex);
  for (auto [stream, number] : awaited) waiter[stream] = std::max(waiter[stream], number);
}

// A context takes memory from the rank that owns the GPU, and fails if that has it in exclusive mode
void open_device(int device) {
  static const int own = device;
  if (device == own) return;
  fprintf(stderr, "a process that uses GPU %d has also opened GPU %d\n", own, device);
  abort();
}

Handle recorded(cudaEvent_t event) {
  std::lock_guard lock(mutex);
  return event->operation;
}

cudaError_t status_of(const Handle& operation, const Clock& clock) {
  if (!is_complete(operation)) return cudaErrorNotReady;
  follow(host_clock, clock);
  return cudaSuccess;
}

template <typename T, typename Value>
cudaError_t answer(T* out, Value value) {
  *out = value;
  return cudaSuccess;
}

}  // namespace

extern "C" {

// For the tests

std::atomic<long> simulated_launches;       // kernels, copies and memsets
std::atomic<long> simulated_waits;          // calls in which the host waits for the GPU
std::atomic<long> simulated_long_waits;     // for a long kernel, by such a call or by polling
std::atomic<long> simulated_bytes_to_host;
bool simulated_has_values;  // set by kernels.py

// Stands for a backward pass. To the calling thread it runs until that waits for it, or launches the next one
void simulated_long_kernel() {
  ++long_kernels;
  is_gpu_behind = true;
}

void simulated_drain(cudaStream_t stream) { wait_for(last_operation(stream)); }
void simulated_host_follows(cudaStream_t stream) { follow(host_clock, clock_of(stream)); }

int simulated_next_kernel(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  follow(stream_clocks[stream], host_clock);
  return ++stream_clocks[stream][stream];
}

int simulated_awaited_kernel(cudaStream_t stream, cudaStream_t other) {
  std::lock_guard lock(mutex);
  return stream_clocks[stream][other];
}

static void count_wait(bool is_for_long_kernel = true) {
  ++simulated_waits;
  if (is_for_long_kernel && std::exchange(is_gpu_behind, false)) ++simulated_long_waits;
}

// A host that keeps asking for an event waits for it, although no call blocks
static bool is_behind_long_kernel(cudaEvent_t event) {
  thread_local std::pair<cudaEvent_t, long> last_query;
  thread_local int repeats;
  if (!is_gpu_behind || event->long_kernels < long_kernels) return false;
  std::pair<cudaEvent_t, long> query{event, simulated_launches};
  repeats = query == last_query ? repeats + 1 : 1;
  last_query = query;
  if (repeats == POLLS) count_wait();
  return is_gpu_behind;
}

// Kernels

static cudaError_t count_launch() {
  open_device(current_device);
  ++simulated_launches;
  return cudaSuccess;
}

void** __cudaRegisterFatBinary(void*) {
  static void* binary;
  return &binary;
}
void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterFunction() {}
void __cudaRegisterVar() {}
unsigned __cudaPushCallConfiguration() { return 0; }
cudaError_t __cudaPopCallConfiguration() { return cudaSuccess; }
cudaError_t __cudaGetKernel(const void** kernel, const void* function) { return answer(kernel, function); }
cudaError_t __cudaLaunchKernel() { return count_launch(); }
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) { return count_launch(); }
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void*, void**) { return count_launch(); }
cudaError_t cudaGetLastError() { return cudaSuccess; }
cudaError_t cudaPeekAtLastError() { return cudaSuccess; }

// Devices

cudaError_t cudaGetDeviceCount(int* count) {
  const char* wanted = getenv("SIMULATED_GPUS");
  return answer(count, wanted ? atoi(wanted) : 4);
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  cudaDeviceProp gpu{};
  strcpy(gpu.name, "simulated GPU");
  gpu.uuid.bytes[15] = device;
  gpu.major = 9;
  gpu.totalGlobalMem = DEVICE_MEMORY;
  // PyTorch chooses the sizes of its launches by these. They are an H100's
  gpu.multiProcessorCount = 132;
  gpu.warpSize = 32;
  gpu.sharedMemPerBlock = 48 << 10;
  gpu.maxThreadsPerMultiProcessor = 2048;
  gpu.maxThreadsPerBlock = gpu.maxThreadsDim[0] = gpu.maxThreadsDim[1] = 1024;
  gpu.maxThreadsDim[2] = 64;
  gpu.maxGridSize[0] = INT_MAX;
  gpu.maxGridSize[1] = gpu.maxGridSize[2] = 65535;
  return answer(properties, gpu);
}

cudaError_t cudaSetDevice(int device) {
  open_device(device);
  has_context = true;
  return answer(&current_device, device);
}

cudaError_t cudaGetDevice(int* device) { return answer(device, current_device); }
cudaError_t cudaDriverGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaRuntimeGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) { return answer(value, 0); }
cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) { return answer(can_access, 0); }
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

// Memory

cudaError_t cudaMalloc(void** memory, size_t size) {
  *memory = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (*memory == MAP_FAILED) return cudaErrorMemoryAllocation;
  std::lock_guard lock(mutex);
  return answer(&allocations[*memory], size);
}

cudaError_t cudaFree(void* memory) {
  std::lock_guard lock(mutex);
  if (auto allocation = allocations.extract(memory)) munmap(memory, allocation.mapped());
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** memory, size_t size, unsigned) {
  std::lock_guard lock(mutex);
  cudaError_t status = cudaMalloc(memory, size);
  if (status == cudaSuccess) pinned.insert(*memory);
  return status;
}

cudaError_t cudaFreeHost(void* memory) {
  std::lock_guard lock(mutex);
  pinned.erase(memory);
  return cudaFree(memory);
}

cudaError_t cudaHostRegister(void*, size_t, unsigned) { return cudaSuccess; }
cudaError_t cudaHostUnregister(void*) { return cudaSuccess; }
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) { return answer(free, *total = DEVICE_MEMORY); }
cudaError_t cudaMemsetAsync(void*, int, size_t, cudaStream_t) { return count_launch(); }

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* memory) {
  std::lock_guard lock(mutex);
  cudaPointerAttributes found{};
  if (pinned.count(memory)) found.type = cudaMemoryTypeHost;
  return answer(attributes, found);
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind kind, cudaStream_t stream) {
  if (kind == cudaMemcpyDeviceToHost) simulated_bytes_to_host += size;
  enqueue(stream, [=] {
    if (size > largest_copy()) return true;
    if (simulated_has_values) memmove(to, from, size);
    // Without values the host reads zeros, and true for a single bool: nothing has changed, and nothing overflows
    else if (kind == cudaMemcpyDeviceToHost) memset(to, size == 1, size);
    return true;
  });
  return count_launch();
}

// Streams

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  return answer(stream, reinterpret_cast<cudaStream_t>(new long));  // only its address is used
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  if (least) *least = 0;
  return answer(greatest, -3);
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  return answer(status, cudaStreamCaptureStatusNone);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaStreamQuery(cudaStream_t stream) { return status_of(last_operation(stream), clock_of(stream)); }

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  follow(clock_of(stream), event->clock);
  enqueue(stream, [operation = recorded(event)] { return is_complete(operation); });
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  count_wait();
  simulated_drain(stream);
  simulated_host_follows(stream);
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  count_wait();
  wait_for_all_streams();
  std::lock_guard lock(mutex);
  for (auto& [stream, clock] : stream_clocks) follow(host_clock, clock);
  return cudaSuccess;
}

// Events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) { return answer(event, new CUevent_st); }
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t) { return answer(milliseconds, 0); }

cudaError_t cudaEventQuery(cudaEvent_t event) {
  return is_behind_long_kernel(event) ? cudaErrorNotReady : status_of(recorded(event), event->clock);
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  std::lock_guard lock(mutex);
  event->clock = stream_clocks[stream];
  event->long_kernels = long_kernels;
  return answer(&event->operation, last_operation(stream));
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  count_wait(event->long_kernels == long_kernels);
  wait_for(recorded(event));
  follow(host_clock, event->clock);
  return cudaSuccess;
}

// The driver. PyTorch asks it for contexts, and links to its functions for kernels that are compiled at run time

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  *flags = 0;
  return answer(is_active, device == current_device);
}

int cuCtxGetCurrent(void** context) { return answer(context, &allocations); }
int cuCtxGetDevice(int* device) { return has_context ? answer(device, current_device) : cudaErrorDeviceUninitialized; }

#define UNSUPPORTED(function) \
  int function() { return cudaErrorNotSupported; }

UNSUPPORTED(cuCtxSetCurrent)
UNSUPPORTED(cuDeviceGet)
UNSUPPORTED(cuDeviceGetAttribute)
UNSUPPORTED(cuDevicePrimaryCtxRetain)
UNSUPPORTED(cuFuncGetAttribute)
UNSUPPORTED(cuFuncSetAttribute)
UNSUPPORTED(cuFuncSetCacheConfig)
UNSUPPORTED(cuGetErrorString)
UNSUPPORTED(cuLaunchCooperativeKernel)
UNSUPPORTED(cuLaunchKernel)
UNSUPPORTED(cuLaunchKernelEx)
UNSUPPORTED(cuLinkAddData_v2)
UNSUPPORTED(cuLinkComplete)
UNSUPPORTED(cuLinkCreate_v2)
UNSUPPORTED(cuModuleGetFunction)
UNSUPPORTED(cuModuleLoad)
UNSUPPORTED(cuModuleLoadData)
UNSUPPORTED(cuModuleLoadDataEx)
UNSUPPORTED(cuModuleUnload)
UNSUPPORTED(cuOccupancyMaxActiveBlocksPerMultiprocessor)
UNSUPPORTED(cuPointerGetAttribute)
UNSUPPORTED(cuTensorMapEncodeTiled)

}  // extern "C"
