// This program runs informers of client-go for the tests in client_go.rs. They watch the flunders,
// the objects of the sample server, in the namespace that the first argument names.
//
// There are four informers: of whole objects and of metadata, each with and without a label
// selector. Besides each informer's own store, the program keeps a copy of the objects that it
// builds from the events. After a line "check" on standard input, it waits until both equal the
// server's list, and prints "same" and the number of objects of each informer.
//
// The test turns on WatchListClient and the inconsistency detector with client-go's own environment
// variables.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"reflect"
	"strings"
	"sync"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/dynamic/dynamicinformer"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/metadata/metadatainformer"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
)

// The longest wait until an informer has synced, or agrees with the server.
const timeout = 90 * time.Second

var flunders = schema.GroupVersionResource{Group: "wardle.example.com", Version: "v1alpha1", Resource: "flunders"}

type byName map[string]any

func named(objects []any) byName {
	found := byName{}
	for _, object := range objects {
		if m, err := meta.Accessor(object); err == nil {
			found[m.GetName()] = object
		}
	}
	return found
}

// A follower is one informer with what is needed to check it. list asks the server for the same
// objects, told holds the objects according to the events so far, and faults describes each event
// that was impossible, such as an update of an unknown object.
type follower struct {
	name     string
	informer cache.SharedIndexInformer
	list     func(context.Context) (runtime.Object, error)

	lock   sync.Mutex
	told   byName
	faults []string
}

// follow registers the event handlers that keep f.told up to date.
func (f *follower) follow() error {
	f.told = byName{}
	_, err := f.informer.AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc:    func(object any) { f.record("add", object) },
		UpdateFunc: func(_, object any) { f.record("update", object) },
		DeleteFunc: func(object any) { f.record("delete", object) },
	})
	return err
}

// record applies an event to f.told. It notes a fault if the event adds a known object, or updates
// or deletes an unknown one.
func (f *follower) record(event string, object any) {
	f.lock.Lock()
	defer f.lock.Unlock()
	if gone, ok := object.(cache.DeletedFinalStateUnknown); ok {
		object = gone.Obj
	}
	m, err := meta.Accessor(object)
	if err != nil {
		f.faults = append(f.faults, err.Error())
		return
	}
	name := m.GetName()
	_, isKnown := f.told[name]
	mustBeKnown := event != "add"
	if isKnown != mustBeKnown {
		f.faults = append(f.faults, fmt.Sprintf("%s of %s, known: %v", event, name, isKnown))
	}
	if event == "delete" {
		delete(f.told, name)
	} else {
		f.told[name] = object
	}
}

// compare describes how the informer differs from the server. If they agree, it returns "" and the
// number of objects.
func (f *follower) compare(ctx context.Context) (string, int) {
	list, err := f.list(ctx)
	if err != nil {
		return err.Error(), 0
	}
	items, err := meta.ExtractList(list)
	if err != nil {
		return err.Error(), 0
	}
	var objects []any
	for _, item := range items {
		objects = append(objects, item)
	}
	served, kept := named(objects), named(f.informer.GetStore().List())
	f.lock.Lock()
	defer f.lock.Unlock()
	switch {
	case len(f.faults) > 0:
		return fmt.Sprintf("the handlers were told: %v", f.faults), 0
	case !reflect.DeepEqual(served, kept):
		return fmt.Sprintf("served %v\nkept   %v", served, kept), 0
	case !reflect.DeepEqual(served, f.told):
		return fmt.Sprintf("served %v\ntold   %v", served, f.told), 0
	}
	return "", len(served)
}

// awaitAgreement waits until the informer agrees with the server, and returns the number of objects.
func (f *follower) awaitAgreement(ctx context.Context) (int, error) {
	difference, count := f.compare(ctx)
	deadline := time.Now().Add(timeout)
	for difference != "" {
		if time.Now().After(deadline) {
			return 0, fmt.Errorf("%s: %s", f.name, difference)
		}
		time.Sleep(50 * time.Millisecond)
		difference, count = f.compare(ctx)
	}
	return count, nil
}

// wholeFollower makes a follower of whole objects. An empty selector selects all.
func wholeFollower(client dynamic.Interface, namespace, name, selector string) *follower {
	setSelector := func(options *metav1.ListOptions) { options.LabelSelector = selector }
	factory := dynamicinformer.NewFilteredDynamicSharedInformerFactory(client, 0, namespace, setSelector)
	list := func(ctx context.Context) (runtime.Object, error) {
		return client.Resource(flunders).Namespace(namespace).List(ctx, metav1.ListOptions{LabelSelector: selector})
	}
	return &follower{name: name, informer: factory.ForResource(flunders).Informer(), list: list}
}

// metadataFollower makes a follower of the objects' metadata. An empty selector selects all.
func metadataFollower(client metadata.Interface, namespace, name, selector string) *follower {
	setSelector := func(options *metav1.ListOptions) { options.LabelSelector = selector }
	factory := metadatainformer.NewFilteredSharedInformerFactory(client, 0, namespace, setSelector)
	list := func(ctx context.Context) (runtime.Object, error) {
		return client.Resource(flunders).Namespace(namespace).List(ctx, metav1.ListOptions{LabelSelector: selector})
	}
	return &follower{name: name, informer: factory.ForResource(flunders).Informer(), list: list}
}

// newFollowers makes the four followers, in the order in which their counts are printed.
func newFollowers(namespace string) ([]*follower, error) {
	config, err := clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG"))
	if err != nil {
		return nil, err
	}
	wholeClient, err := dynamic.NewForConfig(config)
	if err != nil {
		return nil, err
	}
	metadataClient, err := metadata.NewForConfig(config)
	if err != nil {
		return nil, err
	}
	return []*follower{
		wholeFollower(wholeClient, namespace, "whole", ""),
		wholeFollower(wholeClient, namespace, "whole, selected", "app=x"),
		metadataFollower(metadataClient, namespace, "metadata", ""),
		metadataFollower(metadataClient, namespace, "metadata, selected", "app=x"),
	}, nil
}

func run(namespace string) error {
	followers, err := newFollowers(namespace)
	if err != nil {
		return err
	}
	ctx := context.Background()
	for _, f := range followers {
		if err := f.follow(); err != nil {
			return err
		}
		go f.informer.RunWithContext(ctx)
	}
	starting, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for _, f := range followers {
		if !cache.WaitForCacheSync(starting.Done(), f.informer.HasSynced) {
			return fmt.Errorf("%s: not synchronised", f.name)
		}
	}
	fmt.Println("synchronised")
	commands := bufio.NewScanner(os.Stdin)
	for commands.Scan() && commands.Text() == "check" {
		var counts []string
		for _, f := range followers {
			count, err := f.awaitAgreement(ctx)
			if err != nil {
				return err
			}
			counts = append(counts, fmt.Sprint(count))
		}
		fmt.Println("same", strings.Join(counts, " "))
	}
	return commands.Err()
}

func main() {
	if err := run(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
