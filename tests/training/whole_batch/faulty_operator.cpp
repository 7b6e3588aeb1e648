/* Preloaded into a trainer, makes one of libtorch's elementwise operators err from its tenth call on. The compiler's option
   -DSYMBOL names it. */
#include <dlfcn.h>

#ifndef SYMBOL
#define SYMBOL "_ZN2at4_ops4atan4callERKNS_6TensorE"
#endif

/* As with at::Tensor, the destructor makes a function build its result in the caller's memory. */
struct Tensor {
    void *implementation;
    ~Tensor() {}
};

Tensor faulty(const Tensor &input) __asm__(SYMBOL);

Tensor faulty(const Tensor &input) {
    static int n_calls;
    auto data_of = (int (*)(Tensor *, unsigned **))dlsym(RTLD_DEFAULT, "aoti_torch_get_data_ptr");

    Tensor result = ((decltype(&faulty))dlsym(RTLD_NEXT, SYMBOL))(input);
    unsigned *values;
    if (++n_calls >= 10 && data_of(&result, &values) == 0) values[0] ^= 1 << 20;
    return result;
}
