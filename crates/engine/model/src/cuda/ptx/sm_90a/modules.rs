// Made by .ci/kernels.
[
    Module { name: "attention_backward", text: include_str!("attention_backward.ptx") },
    Module { name: "attention_output", text: include_str!("attention_output.ptx") },
    Module { name: "decode_attention", text: include_str!("decode_attention.ptx") },
    Module { name: "linear_output", text: include_str!("linear_output.ptx") },
    Module { name: "packed_attention", text: include_str!("packed_attention.ptx") },
    Module { name: "rope", text: include_str!("rope.ptx") },
    Module { name: "sliced_matmul", text: include_str!("sliced_matmul.ptx") },
]
