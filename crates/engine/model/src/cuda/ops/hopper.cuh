// Hopper's own instructions, each with what the portable target does instead. A source that includes this file is
// compiled for both targets.
#pragma once
#include "common.cuh"

// Programmatic dependent launch. Once every block has called `let_next_kernel_start`, a kernel whose launcher sets
// `starts_early` is scheduled, and can fetch weights. Until its `wait_for_previous_kernel` it must write nothing, and
// read nothing that a kernel of the same pass writes.
__device__ inline void let_next_kernel_start() {
#if HOPPER
    asm volatile("griddepcontrol.launch_dependents;");
#endif
}
__device__ inline void wait_for_previous_kernel() {
#if HOPPER
    asm volatile("griddepcontrol.wait;" ::: "memory");
#endif
}

// Fetches memory into the L2 cache. The address and the size are multiples of 16.
__device__ inline void prefetch_to_l2(const void* src, int bytes) {
#if HOPPER
    asm volatile("cp.async.bulk.prefetch.L2.global [%0], %1;" ::"l"(src), "r"(bytes) : "memory");
#endif
}
