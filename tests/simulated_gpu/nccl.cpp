// The part of NCCL that PyTorch calls. Messages are files in the folder SIMULATED_FOLDER.
//
// As in NCCL, the calls of a group are one kernel on a stream, messages are paired by their order alone, a send lasts
// until its receive has begun, and two ranks cannot share a GPU. Messages of unequal sizes end the process.
#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <iostream>
#include <map>
#include <sstream>
#include <utility>
#include <vector>

#include "streams.h"

using Bytes = std::string;
using Contributions = std::vector<Bytes>;  // to a collective call, by rank

struct ncclComm {
  std::string name;
  int rank, size;
  int collectives = 0;                // how many have been started
  std::map<int, int> sent, received;  // the same of messages, by peer
  std::shared_ptr<std::atomic<bool>> is_aborted = std::make_shared<std::atomic<bool>>();
};

extern "C" {
std::atomic<long> simulated_communicators, simulated_nccl_kernels, simulated_peers;  // for the tests
}

namespace {

// Files

void write_file(const std::string& path, const Bytes& content) {
  std::ofstream(path + ".part") << content;
  std::filesystem::rename(path + ".part", path);
}

Bytes take_file(const std::string& path) {
  std::ostringstream content;
  content << std::ifstream(path).rdbuf();
  std::filesystem::remove(path);
  return content.str();
}

std::string unique_name() {
  static std::atomic<int> made;
  return std::to_string(getpid()) + "." + std::to_string(made++);
}

// Messages. The receiver asks for a size, and only then does the sender read its buffer

std::string message_path(ncclComm_t comm, const std::string& kind, int sender, int receiver, int number) {
  std::ostringstream path;
  path << getenv("SIMULATED_FOLDER") << "/" << comm->name << "-" << kind << number << "-" << sender << "-to-" << receiver;
  return path.str();
}

Task sending(std::string message, const void* buffer, size_t size) {
  return [=] {
    if (!std::filesystem::exists(message + ".wanted")) return false;
    if (auto wanted = take_file(message + ".wanted"); wanted != std::to_string(size)) {
      std::cerr << message << " has " << size << " bytes, but " << wanted << " are received\n";
      abort();
    }
    write_file(message, size <= largest_message() ? Bytes(static_cast<const char*>(buffer), size) : "");
    return true;
  };
}

Task receiving(std::string message, size_t size, std::function<void(const Bytes&)> use) {
  return [=, has_asked = false]() mutable {
    if (!std::exchange(has_asked, true)) write_file(message + ".wanted", std::to_string(size));
    if (!std::filesystem::exists(message)) return false;
    use(take_file(message));
    return true;
  };
}

void store(void* buffer, const Bytes& bytes) { bytes.copy(static_cast<char*>(buffer), bytes.size()); }

Task all_at_once(std::vector<Task> tasks) {
  return [=]() mutable {
    for (auto& task : tasks)
      if (task && task()) task = nullptr;
    return std::none_of(tasks.begin(), tasks.end(), [](auto& task) { return bool(task); });
  };
}

// Every collective call is an all-gather, of whose result `use` takes what it needs
Task gathering(ncclComm_t comm, const void* own, size_t size, std::function<void(const Contributions&)> use) {
  auto everyone = std::make_shared<Contributions>(comm->size);
  int number = comm->collectives++;
  std::vector<Task> messages;
  for (int other = 0; other < comm->size; ++other) {
    auto keep = [=](const Bytes& bytes) { (*everyone)[other] = bytes; };
    messages.push_back(receiving(message_path(comm, "collective", other, comm->rank, number), size, keep));
    messages.push_back(sending(message_path(comm, "collective", comm->rank, other, number), own, size));
  }
  return [=, have_arrived = all_at_once(messages)] {
    if (!have_arrived()) return false;
    if (size <= largest_message()) use(*everyone);
    return true;
  };
}

template <typename T>
std::vector<T> gather_now(ncclComm_t comm, T own) {
  std::vector<T> result;
  auto task = gathering(comm, &own, sizeof own, [&](auto& everyone) {
    for (auto& bytes : everyone) store(&result.emplace_back(), bytes);
  });
  while (!task()) usleep(1000);
  return result;
}

// Kernels

thread_local int open_groups = 0;
thread_local std::map<cudaStream_t, std::vector<Task>> grouped;

ncclResult_t launch_groups() {
  if (open_groups) return ncclSuccess;
  for (auto& [stream, tasks] : std::exchange(grouped, {})) {
    ++simulated_nccl_kernels;
    enqueue(stream, all_at_once(tasks));
  }
  return ncclSuccess;
}

ncclResult_t launch(ncclComm_t comm, cudaStream_t stream, Task task) {
  grouped[stream].push_back([task, is_aborted = comm->is_aborted] { return *is_aborted || task(); });
  return launch_groups();
}

// Arithmetic

size_t size_of(ncclDataType_t type) {
  switch (type) {
    case ncclFloat64: case ncclInt64: case ncclUint64: return 8;
    case ncclFloat32: case ncclInt32: case ncclUint32: return 4;
    case ncclFloat16: case ncclBfloat16: return 2;
    default: return 1;
  }
}

template <typename T>
Bytes reduce_as(const Contributions& everyone, ncclRedOp_t operation) {
  Bytes result = everyone[0];
  for (size_t i = 0; i < result.size() / sizeof(T); ++i) {
    T& total = reinterpret_cast<T*>(result.data())[i];
    for (size_t rank = 1; rank < everyone.size(); ++rank) {
      T value = reinterpret_cast<const T*>(everyone[rank].data())[i];
      if (operation == ncclMax) total = std::max(total, value);
      else if (operation == ncclMin) total = std::min(total, value);
      else total += value;
    }
    if (operation == ncclAvg) total /= T(everyone.size());
  }
  return result;
}

Bytes reduce(const Contributions& everyone, ncclDataType_t type, ncclRedOp_t operation) {
  if (operation != ncclProd && operation <= ncclAvg) {
    if (type == ncclFloat32) return reduce_as<float>(everyone, operation);
    if (type == ncclFloat64) return reduce_as<double>(everyone, operation);
    if (type == ncclInt32) return reduce_as<int32_t>(everyone, operation);
    if (type == ncclInt64) return reduce_as<int64_t>(everyone, operation);
    if (type == ncclUint8) return reduce_as<uint8_t>(everyone, operation);
  }
  std::cerr << "reduction " << operation << " of type " << type << " is not simulated\n";
  abort();
}

}  // namespace

extern "C" {

// Communicators

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  strcpy(id->internal, unique_name().c_str());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  ++simulated_communicators;
  *comm = new ncclComm{id.internal, rank, size};
  char name[256] = "";
  gethostname(name, sizeof name);
  auto host = std::string(name) + " " + (getenv("GROUP_RANK") ?: "0");  // with torchrun's number of the host
  std::pair<int, int> gpu{static_cast<int>(std::hash<std::string>{}(host)), 0};
  cudaGetDevice(&gpu.second);
  auto gpus = gather_now(*comm, gpu);
  return std::count(gpus.begin(), gpus.end(), gpu) == 1 ? ncclSuccess : ncclInvalidUsage;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t*) {
  return ncclCommInitRank(comm, size, id, rank);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t*) {
  auto name = parent->name + "." + std::to_string(parent->collectives) + "." + std::to_string(color);
  int rank = 0, size = 0;
  for (auto [other_color, other_key] : gather_now(parent, std::pair{color, key})) {
    size += other_color == color;
    rank += other_color == color && other_key < key;
  }
  *comm = color == NCCL_SPLIT_NOCOLOR ? nullptr : new ncclComm{name, rank, size};
  simulated_communicators += *comm != nullptr;
  return ncclSuccess;
}

// NCCL's manual calls this collective, and warns of hangs
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  gather_now(comm, 0);
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  std::cerr << "simulated NCCL: a communicator is aborted\n";
  *comm->is_aborted = true;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) { return *error = ncclSuccess; }
ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }
ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

// Groups and messages

ncclResult_t ncclGroupStart() {
  ++open_groups;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  --open_groups;
  return launch_groups();
}

ncclResult_t ncclSend(const void* in, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  simulated_peers += comm->sent[peer] == 0;
  auto message = message_path(comm, "message", comm->rank, peer, comm->sent[peer]++);
  return launch(comm, stream, sending(message, in, count * size_of(type)));
}

ncclResult_t ncclRecv(void* out, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  auto use = [=](const Bytes& bytes) { store(out, bytes); };
  auto message = message_path(comm, "message", peer, comm->rank, comm->received[peer]++);
  return launch(comm, stream, receiving(message, count * size_of(type), use));
}

// Collective calls

ncclResult_t ncclAllReduce(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t operation,
                           ncclComm_t comm, cudaStream_t stream) {
  auto use = [=](auto& everyone) { store(out, reduce(everyone, type, operation)); };
  return launch(comm, stream, gathering(comm, in, count * size_of(type), use));
}

ncclResult_t ncclReduceScatter(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t operation,
                               ncclComm_t comm, cudaStream_t stream) {
  size_t size = count * size_of(type);
  auto use = [=](auto& everyone) { store(out, reduce(everyone, type, operation).substr(comm->rank * size, size)); };
  return launch(comm, stream, gathering(comm, in, comm->size * size, use));
}

ncclResult_t ncclAllGather(const void* in, void* out, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  size_t size = count * size_of(type);
  auto use = [=](auto& everyone) {
    for (int rank = 0; rank < comm->size; ++rank) store(static_cast<char*>(out) + rank * size, everyone[rank]);
  };
  return launch(comm, stream, gathering(comm, in, size, use));
}

ncclResult_t ncclBroadcast(const void* in, void* out, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
  auto use = [=](auto& everyone) { store(out, everyone[root]); };
  return launch(comm, stream, gathering(comm, comm->rank == root ? in : out, count * size_of(type), use));
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

}  // extern "C"
