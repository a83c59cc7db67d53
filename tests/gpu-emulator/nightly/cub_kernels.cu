// Kernels for foreign_kernels.py whose exchanges between lanes come from CUB. Each runs as one warp.
#include <cub/block/block_histogram.cuh>
#include <cub/util_ptx.cuh>
#include <cub/warp/warp_scan.cuh>

extern "C" __global__ void scan(const int* x, int* y) {
    cub::WarpScan<int>::TempStorage storage;
    int prefix, total;
    cub::WarpScan<int>(storage).InclusiveSum(x[threadIdx.x], prefix, total);
    y[threadIdx.x] = prefix + 3 * total;
}

// Describes the lanes that have the same value: how many precede this one, the first, and the last.
extern "C" __global__ void peers(const int* x, int* y) {
    const unsigned same = cub::MatchAny<3>(x[threadIdx.x]);
    const int preceding = __popc(same & cuda::ptx::get_sreg_lanemask_lt());
    y[threadIdx.x] = preceding + 32 * (__ffs(same) - 1) + 1024 * (31 - __clz(same));
}

extern "C" __global__ void histogram(const int* x, int* y) {
    __shared__ unsigned bins[8];
    int own[1] = {x[threadIdx.x]};
    cub::BlockHistogram<int, 32, 1, 8, cub::BLOCK_HISTO_ATOMIC>().Histogram(own, bins);
    __syncthreads();
    y[threadIdx.x] = bins[own[0]];
}
