/* Preloaded into a node. Reports a reset of the DPDK port that the file $RESET_FILE names, as a driver would. */
#include <dlfcn.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include <rte_ethdev.h>

static void *watch(void *path)
{
	void *(*find_port)(const char *) = dlsym(RTLD_DEFAULT, "rte_eth_dev_allocated");
	int (*report)(void *, enum rte_eth_event_type, void *) = dlsym(RTLD_DEFAULT, "rte_eth_dev_callback_process");
	char name[64];

	for (;; usleep(20000)) {
		FILE *file = fopen(path, "r");

		if (file == NULL)
			continue;
		if (fscanf(file, "%63s", name) == 1 && unlink(path) == 0)
			report(find_port(name), RTE_ETH_EVENT_INTR_RESET, NULL);
		fclose(file);
	}
}

__attribute__((constructor)) static void start(void)
{
	char *path = getenv("RESET_FILE");
	pthread_t thread;

	/* The node's child processes inherit the environment, but have no DPDK. */
	if (path != NULL && dlsym(RTLD_DEFAULT, "rte_eth_dev_allocated") != NULL)
		pthread_create(&thread, NULL, watch, path);
}
