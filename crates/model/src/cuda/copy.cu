#include "kernels.cuh"

// Copies `units` times 16 bytes of each row between two matrices. Pitches are counted in the same units. NVIDIA's own
// copy of rectangles may refuse pitches that it didn't choose itself.
//
// Bytes: 32 rows units. Grid: (rows units / 256), 256 threads.
KERNEL(256, 6) copy_columns(const uint4* from, uint4* to, int from_pitch, int to_pitch, int units, int rows) {
    const u32 i = blockIdx.x * 256 + threadIdx.x, row = i / units, column = i % units;
    if (row < rows) to[(size_t)row * to_pitch + column] = from[(size_t)row * from_pitch + column];
}
