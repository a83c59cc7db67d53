#include "common.cuh"

// Accumulates LoRA gradients, a += b, with the same bits as on a CPU. `count` is a multiple of 4.
//
// Grid: (count / 1024), 256 threads.
KERNEL(256, 6)
add_gradients(float4* a, const float4* b, int count) {
    const int i = blockIdx.x * 256 + threadIdx.x;
    if (i >= count / 4) return;
    const float4 x = a[i], y = b[i];
    a[i] = {x.x + y.x, x.y + y.y, x.z + y.z, x.w + y.w};
}
