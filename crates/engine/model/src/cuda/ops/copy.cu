#include "kv_cache.cuh"

// A strided 2D copy, whose width and strides count vectors of 16 bytes. cuMemcpy2D may reject strides that
// cuMemAllocPitch didn't choose.
//
// Grid: (rows * vectors / 256), 256 threads.
KERNEL(256, 6)
copy_columns(const uint4* src, uint4* dst, int src_stride, int dst_stride, int vectors, int rows) {
    const u32 i = blockIdx.x * 256 + threadIdx.x, row = i / vectors, column = i % vectors;
    if (row < rows) dst[(size_t)row * dst_stride + column] = src[(size_t)row * src_stride + column];
}

// Copy-on-write for shared prefixes: each completion gets its own copy of its prompt's last, partly filled page.
// `copies` holds triples of source page, destination page and number of tokens.
//
// Grid: (copies, kv_heads), 128 threads.
KERNEL(128, 8)
copy_partial_pages(KvCache cache, const int* copies, int head_dim) {
    const int* const copy = copies + 3 * blockIdx.x;
    const bf16* const src = page_keys(cache, copy[0], blockIdx.y, head_dim);
    bf16* const dst = page_keys(cache, copy[1], blockIdx.y, head_dim);
    const int tokens = copy[2];
    for (int i = threadIdx.x; i < tokens * head_dim; i += 128) {
        const int value_offset = PAGE_SIZE * head_dim + i / tokens * PAGE_SIZE + i % tokens;
        dst[i] = src[i];
        dst[value_offset] = src[value_offset];
    }
}
