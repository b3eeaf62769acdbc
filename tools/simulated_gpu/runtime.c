/* The part of the CUDA runtime and driver that torch's CUDA build needs to find GPUs. Loaded with LD_PRELOAD.
 *
 * Device memory and pinned memory are address ranges of this process, which take host memory only where they are
 * written. No CUDA kernel is ever launched: kernels.py replaces them all. */
#include <cuda_runtime_api.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#define MAX_DEVICES 8
#define HEADER_BYTES 4096 /* one page, so that the block after it stays aligned */

/* Precedes each allocation. Pinned blocks form a list, because torch asks whether an address is pinned. */
struct block {
  size_t size;
  size_t *counter;
  struct block *next_pinned;
};

/* Python reads and writes these two through ctypes. */
size_t pinned_bytes, max_pinned_bytes;

static size_t device_bytes, used_bytes[MAX_DEVICES];
static int device_count, compute_capability;
static struct block *first_pinned;
static pthread_mutex_t pinned_lock = PTHREAD_MUTEX_INITIALIZER;
static __thread int current_device;
static __thread cudaError_t last_error;

static size_t read_setting(const char *name) { return getenv(name) ? atof(getenv(name)) : 0; }

/* Runs before Python starts: libraries ask for the GPUs when they are imported, and torch caches the answer. */
__attribute__((constructor)) static void read_settings(void) {
  const char *visible = getenv("CUDA_VISIBLE_DEVICES");
  device_count = visible && !*visible ? 0 : read_setting("SIMULATED_GPU_COUNT");
  device_bytes = read_setting("SIMULATED_GPU_BYTES");
  compute_capability = read_setting("SIMULATED_GPU_CAPABILITY");
  max_pinned_bytes = read_setting("SIMULATED_GPU_MAX_PINNED_BYTES");
  for (int i = 0; i < MAX_DEVICES; i++) used_bytes[i] = read_setting("SIMULATED_GPU_OVERHEAD_BYTES");
}

/* Memory */

static struct block *header_of(void *pointer) { return (struct block *)((char *)pointer - HEADER_BYTES); }

static cudaError_t allocate(void **pointer, size_t size, size_t *counter, size_t limit) {
  if (*counter + size > limit) return last_error = cudaErrorMemoryAllocation;
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  struct block *block = mmap(NULL, HEADER_BYTES + size, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (block == MAP_FAILED) return last_error = cudaErrorMemoryAllocation;
  madvise(block, HEADER_BYTES + size, MADV_NOHUGEPAGE); /* writing one value must not take 2 MB of host memory */
  *block = (struct block){.size = size, .counter = counter};
  __sync_fetch_and_add(counter, size);
  *pointer = (char *)block + HEADER_BYTES;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void **pointer, size_t size) {
  return allocate(pointer, size, &used_bytes[current_device], device_bytes);
}

cudaError_t cudaFree(void *pointer) {
  if (!pointer) return cudaSuccess;
  struct block *block = header_of(pointer);
  __sync_fetch_and_sub(block->counter, block->size);
  munmap(block, HEADER_BYTES + block->size);
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void **pointer, size_t size, unsigned flags) {
  cudaError_t error = allocate(pointer, size, &pinned_bytes, max_pinned_bytes);
  if (error) return error;
  pthread_mutex_lock(&pinned_lock);
  header_of(*pointer)->next_pinned = first_pinned;
  first_pinned = header_of(*pointer);
  pthread_mutex_unlock(&pinned_lock);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void *pointer) {
  if (!pointer) return cudaSuccess;
  pthread_mutex_lock(&pinned_lock);
  struct block **link = &first_pinned;
  while (*link != header_of(pointer)) link = &(*link)->next_pinned;
  *link = (*link)->next_pinned;
  pthread_mutex_unlock(&pinned_lock);
  return cudaFree(pointer);
}

cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, const void *pointer) {
  memset(attributes, 0, sizeof *attributes);
  pthread_mutex_lock(&pinned_lock);
  for (struct block *block = first_pinned; block; block = block->next_pinned) {
    size_t offset = (char *)pointer - ((char *)block + HEADER_BYTES);
    if (offset < block->size) attributes->type = cudaMemoryTypeHost;
  }
  pthread_mutex_unlock(&pinned_lock);
  return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
  *free_bytes = device_bytes - used_bytes[current_device];
  *total_bytes = device_bytes;
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t size, enum cudaMemcpyKind kind, cudaStream_t stream) {
  memmove(to, from, size);
  return cudaSuccess;
}

/* Devices */

cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device) {
  *properties = (struct cudaDeviceProp){
      .name = "simulated GPU",
      .totalGlobalMem = device_bytes,
      .major = compute_capability / 10,
      .minor = compute_capability % 10,
      .multiProcessorCount = 128,
      .warpSize = 32,
      .maxThreadsPerBlock = 1024,
      .maxThreadsPerMultiProcessor = 1536,
  };
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= device_count) return last_error = cudaErrorInvalidDevice;
  current_device = device;
  return cudaSuccess;
}

cudaError_t cudaGetLastError(void) {
  cudaError_t error = last_error;
  last_error = cudaSuccess;
  return error;
}

/* Defines a function that runs the given statements and cannot fail. */
#define SUCCEEDS(...) { __VA_ARGS__; return cudaSuccess; }

cudaError_t cudaPeekAtLastError(void) { return last_error; }
cudaError_t cudaGetDeviceCount(int *count) SUCCEEDS(*count = device_count)
cudaError_t cudaGetDevice(int *device) SUCCEEDS(*device = current_device)
cudaError_t cudaDeviceCanAccessPeer(int *can_access, int device, int peer) SUCCEEDS(*can_access = 0)
cudaError_t cudaDriverGetVersion(int *version) SUCCEEDS(*version = CUDART_VERSION)

/* Streams and events. Every operation has finished when its call returns, so there is nothing to wait for. */

cudaError_t cudaDeviceSynchronize(void) SUCCEEDS()
cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) SUCCEEDS(*least = 0; *greatest = -5)
cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority)
    SUCCEEDS(*stream = malloc(1))
cudaError_t cudaStreamSynchronize(cudaStream_t stream) SUCCEEDS()
cudaError_t cudaStreamQuery(cudaStream_t stream) SUCCEEDS()
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) SUCCEEDS()
cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) SUCCEEDS(*status = 0)
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status, unsigned long long *id,
                                     cudaGraph_t *graph, const cudaGraphNode_t **nodes, const cudaGraphEdgeData **edges,
                                     size_t *count) SUCCEEDS(*status = 0)
cudaError_t cudaThreadExchangeStreamCaptureMode(enum cudaStreamCaptureMode *mode) SUCCEEDS()
cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned flags) SUCCEEDS(*event = malloc(1))
cudaError_t cudaEventDestroy(cudaEvent_t event) SUCCEEDS(free(event))
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) SUCCEEDS()
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) SUCCEEDS()
cudaError_t cudaEventQuery(cudaEvent_t event) SUCCEEDS()
cudaError_t cudaEventSynchronize(cudaEvent_t event) SUCCEEDS()

/* The driver */

int cuInit(unsigned flags) SUCCEEDS()
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) SUCCEEDS(*flags = 0; *active = 1)
int cuCtxGetCurrent(void **context) SUCCEEDS(*context = &device_bytes)
