#include "lora_backward.cuh"

// Completes dx in place, for a layer with dropout whose input x [rows, in_features + lora_cols] is in memory.
KERNEL(128, 3)
lora_dropout_backward(const bf16* x, LoraBackwardArgs args) {
    lora_backward<MAX_FUSED_MODULES>(args, [&](int row, int column, const float (&dx)[8]) {
        const uint4 input = *(const uint4*)(x + args.offset(row, column));
        *(uint4*)(args.dx + args.offset(row, column)) = pack_bf16(dx);
        return input;
    });
}
