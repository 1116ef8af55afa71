/* Doubles a number with CUDA's driver API, so that it needs neither a framework nor nvcc. */
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>

static const char *KERNEL =
    ".version 6.0\n.target sm_50\n.address_size 64\n"
    ".visible .entry twice(.param .u64 out, .param .u32 in) {\n"
    "  .reg .u64 address; .reg .u32 number; .reg .pred is_zero;\n"
    "  ld.param.u64 address, [out]; ld.param.u32 number, [in];\n"
    "  setp.eq.u32 is_zero, number, 0; @is_zero trap;\n"
    "  cvta.to.global.u64 address, address; add.u32 number, number, number;\n"
    "  st.global.u32 [address], number; ret;\n"
    "}\n";

typedef void *any;
#define CALL(name, types, ...) \
    if ((status = ((int(*) types)dlsym(cuda, name))(__VA_ARGS__))) return -status

/* Returns the result, or the negative of a CUresult. For 0, the kernel traps, which is a sticky error. */
int twice(int on_gpu, int number) {
    if (!on_gpu) return 2 * number;
    any cuda = dlopen("libcuda.so.1", RTLD_NOW), context, module, function, memory;
    any parameters[] = {&memory, &number};
    int status, device, result;
    if (!cuda) return fprintf(stderr, "%s\n", dlerror()), -1;
    CALL("cuInit", (int), 0);
    CALL("cuDeviceGet", (any, int), &device, 0);
    CALL("cuDevicePrimaryCtxRetain", (any, int), &context, device);
    CALL("cuCtxSetCurrent", (any), context);
    CALL("cuModuleLoadData", (any, const char *), &module, KERNEL);
    CALL("cuModuleGetFunction", (any, any, const char *), &function, module, "twice");
    CALL("cuMemAlloc_v2", (any, size_t), &memory, sizeof result);
    CALL("cuLaunchKernel", (any, int, int, int, int, int, int, int, any, any, any),
         function, 1, 1, 1, 1, 1, 1, 0, NULL, parameters, NULL);
    CALL("cuMemcpyDtoH_v2", (any, any, size_t), &result, memory, sizeof result);
    return result;
}

int main(int count, char **arguments) {
    printf("REPORT {\"values\": [%d]}\n", twice(count > 1 && !strcmp(arguments[1], "cuda"), 21));
    return 0;
}
