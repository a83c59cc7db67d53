// Made by .ci/kernels.
[
]
