/* A plugin for qemu that counts the emulated instructions of all threads, and prints their number at the exit.
   conda-forge's package has no header, so this declares what it uses of version 4 of the interface. */
#include <inttypes.h>
#include <stdio.h>

struct block;
struct scoreboard;
struct counter {
    struct scoreboard *of_threads;
    size_t offset;
};
enum { ADD = 0 };

struct scoreboard *qemu_plugin_scoreboard_new(size_t n_bytes);
uint64_t qemu_plugin_u64_sum(struct counter);
size_t qemu_plugin_tb_n_insns(const struct block *);
void qemu_plugin_register_vcpu_tb_exec_inline_per_vcpu(struct block *, int operation, struct counter, uint64_t amount);
void qemu_plugin_register_vcpu_tb_trans_cb(uint64_t plugin, void (*)(uint64_t, struct block *));
void qemu_plugin_register_atexit_cb(uint64_t plugin, void (*)(uint64_t, void *), void *);

#define UNUSED __attribute__((unused))

int qemu_plugin_version = 4;
static struct counter counter;

static void translated(UNUSED uint64_t plugin, struct block *block) {
    qemu_plugin_register_vcpu_tb_exec_inline_per_vcpu(block, ADD, counter, qemu_plugin_tb_n_insns(block));
}

static void ended(UNUSED uint64_t plugin, UNUSED void *data) {
    fprintf(stderr, "instructions: %" PRIu64 "\n", qemu_plugin_u64_sum(counter));
}

int qemu_plugin_install(uint64_t plugin, UNUSED const void *info, UNUSED int n_arguments, UNUSED char **arguments) {
    counter.of_threads = qemu_plugin_scoreboard_new(sizeof(uint64_t));
    qemu_plugin_register_vcpu_tb_trans_cb(plugin, translated);
    qemu_plugin_register_atexit_cb(plugin, ended, NULL);
    return 0;
}
