// Pulls rows as float32 through cgo.
// usage: go run pull.go TABLE KEY...
package main

// #cgo pkg-config: mneme
// #include <mneme.h>
// #include <stdlib.h>
import "C"

import (
	"fmt"
	"log"
	"os"
	"runtime"
	"strconv"
	"unsafe"
)

// must makes a call. An error's message belongs to the thread, so the goroutine stays on it.
func must(call func() C.int) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if call() != C.MNEME_OK {
		log.Fatal(C.GoString(C.mneme_error_message()))
	}
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: pull TABLE KEY...")
	}
	var keys []C.uint64_t
	for _, word := range os.Args[2:] {
		key, err := strconv.ParseUint(word, 10, 64)
		if err != nil {
			log.Fatal(err)
		}
		keys = append(keys, C.uint64_t(key))
	}

	var client *C.mneme_client
	must(func() C.int { return C.mneme_connect(nil, &client) })
	defer C.mneme_client_close(client)

	name := C.CString(os.Args[1])
	defer C.free(unsafe.Pointer(name))
	var table *C.mneme_table
	must(func() C.int { return C.mneme_table_open(client, name, &table) })
	defer C.mneme_table_close(table)

	info := C.mneme_table_info{size: C.sizeof_mneme_table_info}
	must(func() C.int { return C.mneme_table_get_info(table, &info) })
	dim := int(info.dim)

	rows := make([]float32, len(keys)*dim)
	must(func() C.int {
		return C.mneme_pull_f32(table, &keys[0], C.size_t(len(keys)),
			(*C.float)(&rows[0]), C.size_t(len(rows)), nil, nil)
	})
	for i, key := range keys {
		fmt.Println(key, rows[i*dim:(i+1)*dim])
	}
}
