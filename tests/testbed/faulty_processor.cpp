/* Preloaded into a trainer, makes it compute wrongly. It changes results of libtorch's convolutions, forward and backward, and
   bytes of the images that it reads. Each fault adds a line to the file FAULTY_LOG.

   FAULTY_SEEDS="FIRST END"   one passing fault for each of these seeds, a few steps apart
   FAULTY_FROM=PATH           a low bit of one lane is stuck in every convolution, from when PATH first exists
   FAULTY_ERRATIC=1           with that, other low bits differ from process to process */
#include <dlfcn.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define FORWARD \
    "_ZN2at4_ops6conv2d4callERKNS_6TensorES4_RKSt8optionalIS2_EN3c108ArrayRefINS9_6SymIntEEESC_SC_SB_"
#define BACKWARD \
    "_ZN2at4_ops20convolution_backward4callERKNS_6TensorES4_S4_N3c1016OptionalArrayRefINS5_6SymIntEEENS5_" \
    "8ArrayRefIS7_EESA_SA_bSA_S7_St5arrayIbLm3EE"

enum { LANES = 16 };
/* More convolutions than two verified steps of a ResNet-18 have, with two ranks on a device. */
enum { PAUSE = 1500 };

enum kind { BIT, LANE, BLOCK, IMAGE, N_KINDS };
static const char *const NAMES[] = {"bit", "lane", "block", "image"};

/* Both functions take only integers and pointers, and fewer than these. Passing all on suits any calling convention. */
#define EIGHT(type, x) type x##0, type x##1, type x##2, type x##3, type x##4, type x##5, type x##6, type x##7
#define WORDS(type) EIGHT(type, a), EIGHT(type, b), EIGHT(type, c)

/* As with at::Tensor, the destructor makes a function build its result in the caller's memory. */
template <int N>
struct Tensors {
    void *at[N];
    ~Tensors() {}
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int has_begun, is_stuck;
static uint64_t seed, end, n_calls;

static uint64_t draw(uint64_t purpose) {
    uint64_t x = (seed * 8 + purpose + 1) * 0x9e3779b97f4a7c15u;
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9u;
    return x ^ (x >> 27);
}

static void tell(const char *what) {
    FILE *log = fopen(getenv("FAULTY_LOG"), "a");
    fprintf(log, "%s\n", what);
    fclose(log);
}

/* Returns whether the next passing fault is due, and of an image or not. */
static int is_due(int of_image) {
    if (!has_begun && getenv("FAULTY_SEEDS")) sscanf(getenv("FAULTY_SEEDS"), "%lu %lu", &seed, &end);
    has_begun = 1;
    return seed < end && n_calls > PAUSE + draw(0) % 480 && (seed % N_KINDS == IMAGE) == of_image;
}

static void pass(void) {
    tell(NAMES[seed % N_KINDS]);
    seed++;
    n_calls = 0;
}

static void change(enum kind kind, uint32_t *values, uint64_t n) {
    uint32_t block[LANES];
    uint64_t at = draw(1) % (n / LANES - 1) * LANES;
    if (kind == BIT) values[draw(1) % n] ^= 1u << draw(2) % 32;
    for (uint64_t i = draw(1) % LANES; kind == LANE && i < n; i += LANES) values[i] = 0;
    if (kind == BLOCK) {
        memcpy(block, values + at, sizeof block);
        memcpy(values + at, values + at + LANES, sizeof block);
        memcpy(values + at + LANES, block, sizeof block);
    }
}

/* `tensor` is a dense at::Tensor of float32. */
static void spoil(void *tensor) {
    auto data_of = (int (*)(void *, uint32_t **))dlsym(RTLD_DEFAULT, "aoti_torch_get_data_ptr");
    auto size_of = (int (*)(void *, uint64_t *))dlsym(RTLD_DEFAULT, "aoti_torch_get_numel");
    const char *from = getenv("FAULTY_FROM");
    uint32_t *values;
    uint64_t n;
    if (data_of(tensor, &values) || size_of(tensor, &n) || n < 2 * LANES) return;
    pthread_mutex_lock(&lock);
    n_calls++;
    if (!is_stuck && from && access(from, F_OK) == 0) {
        is_stuck = 1;
        tell(NAMES[LANE]);
    }
    for (uint64_t i = 0; is_stuck && i < n; i += LANES) values[i] |= 1 << 12;
    if (is_stuck && getenv("FAULTY_ERRATIC")) values[0] ^= getpid() & 0xfffff;
    if (is_due(0)) {
        change(kind(seed % N_KINDS), values, n);
        pass();
    }
    pthread_mutex_unlock(&lock);
}

Tensors<1> forward(WORDS(long)) __asm__(FORWARD);
Tensors<3> backward(WORDS(long)) __asm__(BACKWARD);

Tensors<1> forward(WORDS(long)) {
    Tensors<1> result = ((decltype(&forward))dlsym(RTLD_NEXT, FORWARD))(WORDS());
    spoil(&result.at[0]);
    return result;
}

/* The gradient of the weights is the tensor in the middle. */
Tensors<3> backward(WORDS(long)) {
    Tensors<3> result = ((decltype(&backward))dlsym(RTLD_NEXT, BACKWARD))(WORDS());
    spoil(&result.at[1]);
    return result;
}

static ssize_t misread(void *buffer, ssize_t n) {
    auto bytes = (unsigned char *)buffer;
    int is_jpeg = n > 100 && bytes[0] == 0xff && bytes[1] == 0xd8;
    if (!is_jpeg) return n;
    pthread_mutex_lock(&lock);
    if (is_due(1)) {
        bytes[n - 20 - draw(1) % (n / 8)] ^= 1 << draw(2) % 8;
        pass();
    }
    pthread_mutex_unlock(&lock);
    return n;
}

ssize_t read(int fd, void *bytes, size_t size) {
    return misread(bytes, ((decltype(&read))dlsym(RTLD_NEXT, "read"))(fd, bytes, size));
}

ssize_t pread64(int fd, void *bytes, size_t size, off64_t at) {
    return misread(bytes, ((decltype(&pread64))dlsym(RTLD_NEXT, "pread64"))(fd, bytes, size, at));
}
