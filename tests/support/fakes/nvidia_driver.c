/* Imitates the few calls of libcuda and NVML that keyquorum makes, for one GPU. It computes nothing. */
#include <string.h>

static int sticky;

/* Tests call this in place of a kernel that fails. */
void imitate_error(int status) { sticky = status; }

int cuStreamQuery(void *stream) { return 201; } /* CUDA_ERROR_INVALID_CONTEXT: another thread has used the GPU */
int cuDeviceGetCount(int *count) { *count = 1; return 0; }
int cuDeviceGet(int *device, int index) { *device = index; return 0; }
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) { *active = 1; return 0; }
int cuDevicePrimaryCtxRetain(void **context, int device) { *context = &sticky; return sticky; }
int cuDevicePrimaryCtxRelease_v2(int device) { return 0; }
int cuCtxPushCurrent_v2(void *context) { return 0; }
int cuCtxPopCurrent_v2(void **context) { return 0; }

int nvmlInit_v2(void) { return 0; }
int nvmlShutdown(void) { return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, const char **device) { *device = "NVIDIA H200"; return 0; }
int nvmlDeviceGetHandleByUUID(const char *uuid, const char **device) {
    *device = "NVIDIA H200";
    return strcmp(uuid, "GPU-0f") ? 0 : 6; /* NVML_ERROR_NOT_FOUND */
}
int nvmlDeviceGetName(const char *device, char *name, unsigned size) { strncpy(name, device, size); return 0; }
int nvmlDeviceGetMemoryInfo(const char *device, unsigned long long *memory) { *memory = 143771ULL << 20; return 0; }
