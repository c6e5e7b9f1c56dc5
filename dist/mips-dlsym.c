// Replaces musl's dlsym in the MIPS binaries. That function is written in assembly, and crashes unless its caller is
// position-independent. rustix calls it to look for optional functions, and makes the system call itself if they are
// missing. A static binary has no dynamic symbols, so musl's dlsym would not find any either.
void *dlsym(void *handle, const char *name) {
    return 0;
}
